//! Extractors for path, query and body. They reject invalid input with problem details, and supply their OpenAPI
//! descriptions.

use aide::OperationInput;
use aide::generate::GenContext;
use aide::openapi::{MediaType, Operation, RequestBody, SchemaObject};
use aide::operation::{ParamLocation, add_parameters, parameters_from_schema, set_body};
use axum::body::HttpBody as _;
use axum::extract::{self, FromRequest, FromRequestParts, OptionalFromRequest, Request};
use axum::http::StatusCode;
use axum::http::request::Parts;
use node_state::error::Error;
use schemars::{JsonSchema, Schema};
use serde::de::DeserializeOwned;

use super::openapi;
use super::problem::Rejection;

/// Path parameters.
pub(crate) struct Path<T>(pub T);

impl<T: DeserializeOwned + Send, S: Send + Sync> FromRequestParts<S> for Path<T> {
    type Rejection = Rejection;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Rejection> {
        let path = extract::Path::from_request_parts(parts, state).await;
        path.map(|extract::Path(path)| Path(path)).map_err(|e| Error::invalid(e.body_text()).into())
    }
}

impl<T: JsonSchema> OperationInput for Path<T> {
    fn operation_input(context: &mut GenContext, operation: &mut Operation) {
        let parameters = parameters_from_schema(context, fields::<T>(), ParamLocation::Path);
        add_parameters(context, operation, parameters);
        openapi::error_response(operation, StatusCode::BAD_REQUEST);
    }
}

/// Query parameters.
pub(crate) struct Query<T>(pub T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for Query<T> {
    type Rejection = Rejection;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Rejection> {
        let query = extract::Query::from_request_parts(parts, state).await;
        query.map(|extract::Query(query)| Query(query)).map_err(|e| Error::invalid(e.body_text()).into())
    }
}

impl<T: JsonSchema> OperationInput for Query<T> {
    fn operation_input(context: &mut GenContext, operation: &mut Operation) {
        let parameters = parameters_from_schema(context, fields::<T>(), ParamLocation::Query);
        add_parameters(context, operation, parameters);
        openapi::error_response(operation, StatusCode::BAD_REQUEST);
    }
}

/// A JSON body.
pub(crate) struct Body<T>(pub T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Body<T> {
    type Rejection = Rejection;

    async fn from_request(request: Request, state: &S) -> Result<Self, Rejection> {
        let axum::Json(body) = <axum::Json<T> as FromRequest<S>>::from_request(request, state).await?;
        Ok(Body(body))
    }
}

impl<T: DeserializeOwned, S: Send + Sync> OptionalFromRequest<S> for Body<T> {
    type Rejection = Rejection;

    async fn from_request(request: Request, state: &S) -> Result<Option<Self>, Rejection> {
        // Many clients send their content type with every request.
        if request.body().is_end_stream() {
            return Ok(None);
        }

        let body = <axum::Json<T> as OptionalFromRequest<S>>::from_request(request, state).await?;
        Ok(body.map(|axum::Json(body)| Body(body)))
    }
}

impl<T: JsonSchema> OperationInput for Body<T> {
    fn operation_input(context: &mut GenContext, operation: &mut Operation) {
        let mut generator = openapi::settings().for_deserialize().into_generator();
        let json_schema = generator.subschema_for::<T>();
        context.schema.definitions_mut().extend(generator.take_definitions(true));
        let schema = SchemaObject { json_schema, example: None, external_docs: None };
        let json = MediaType { schema: Some(schema), ..MediaType::default() };
        let content = [("application/json".to_owned(), json)].into_iter().collect();
        set_body(context, operation, RequestBody { content, required: true, ..RequestBody::default() });
        for status in
            [StatusCode::BAD_REQUEST, StatusCode::PAYLOAD_TOO_LARGE, StatusCode::UNSUPPORTED_MEDIA_TYPE]
        {
            openapi::error_response(operation, status);
        }
    }
}

/// The schema of an object whose fields are parameters. Optional parameters are absent, never null.
fn fields<T: JsonSchema>() -> Schema {
    let settings = openapi::settings().for_deserialize().with(|settings| {
        settings.meta_schema = None;
        settings.inline_subschemas = true;
    });
    let mut schema = settings.into_generator().into_root_schema_for::<T>();
    let properties = schema.ensure_object().get_mut("properties").and_then(|fields| fields.as_object_mut());
    for kinds in properties.into_iter().flatten().filter_map(|(_, field)| field.get_mut("type")) {
        if let Some([kind, _null]) = kinds.as_array().map(Vec::as_slice) {
            *kinds = kind.clone();
        }
    }
    schema
}
