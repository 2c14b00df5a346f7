//! The OpenAPI 3.1 description of the API, generated from its routes and types.

mod portable;

use std::fmt;

use aide::axum::ApiRouter;
use aide::generate::in_context;
use aide::openapi::{
    Components, Info, License, MediaType, OpenApi, Operation, PathItem, ReferenceOr, Response, SchemaObject,
    Server,
};
use aide::transform::TransformOperation;
use axum::http::StatusCode;
use node_state::error::{ErrorKind, Problem};
use schemars::JsonSchema;
use schemars::generate::SchemaSettings;
use serde::ser::{Error as _, Serialize, Serializer};

use super::{ApiState, problem};

/// An OpenAPI document.
#[derive(Debug, JsonSchema)]
#[schemars(transparent)]
pub struct Description(#[schemars(with = "serde_json::Map<String, serde_json::Value>")] OpenApi);

impl Serialize for Description {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut document = serde_json::to_value(&self.0).map_err(S::Error::custom)?;
        portable::rewrite(&mut document);
        document.serialize(to)
    }
}

impl fmt::Display for Description {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut description = serde_json::to_value(self).map_err(|_| fmt::Error)?;
        node_state::text::deprecated::add_fields(&mut description);
        f.write_str(&serde_json::to_string_pretty(&description).map_err(|_| fmt::Error)?)
    }
}

/// Describes the routes of the Unix socket and of the TCP listener.
pub(super) fn document(
    private: fn() -> ApiRouter<ApiState>,
    public: fn() -> ApiRouter<ApiState>,
) -> Description {
    let mut api = described(private);
    let public = described(public);
    api.info = Info {
        title: "warren".into(),
        description: Some(
            "The API of a host's agent: HTTP and JSON on a Unix socket. Errors are problem details (RFC 9457) that say \
             what failed and what to do next."
                .into(),
        ),
        license: Some(License { name: "Apache-2.0".into(), identifier: Some("Apache-2.0".into()), ..License::default() }),
        version: env!("CARGO_PKG_VERSION").into(),
        ..Info::default()
    };
    let server = |url: &str, what: &str| Server {
        url: url.into(),
        description: Some(what.into()),
        ..Server::default()
    };
    let socket = server("http://warren", "the Unix socket, /run/warren/warren.sock: `curl --unix-socket`");
    let tcp = server("http://127.0.0.1:9479", "read-only, at `http.listen`");
    api.servers = vec![socket.clone()];
    let paths = &mut api.paths.get_or_insert_default().paths;
    for (path, item) in public.paths.into_iter().flat_map(|public| public.paths) {
        let on_both = paths.contains_key(&path);
        let servers = on_both.then(|| socket.clone()).into_iter().chain([tcp.clone()]).collect();
        let item = item.into_item().unwrap_or_default();
        paths.insert(path, ReferenceOr::Item(PathItem { servers, ..item }));
    }
    Description(api)
}

/// The description of one listener's routes.
fn described(routes: fn() -> ApiRouter<ApiState>) -> OpenApi {
    // aide collects schemas in a thread-local context, which `finish_api` reads.
    let json_schema = in_context(|context| {
        context.schema = settings().for_serialize().into_generator();
        context.schema.subschema_for::<Problem>()
    });
    let problem = MediaType {
        schema: Some(SchemaObject { json_schema, example: None, external_docs: None }),
        ..MediaType::default()
    };
    let responses = problem::statuses().map(|(status, what)| {
        let content = [(problem::JSON.to_owned(), problem.clone())].into_iter().collect();
        let response = Response { description: what.into(), content, ..Response::default() };
        (status.as_str().to_owned(), ReferenceOr::Item(response))
    });
    let mut api = OpenApi {
        components: Some(Components { responses: responses.collect(), ..Components::default() }),
        ..OpenApi::default()
    };
    let _ = routes().finish_api(&mut api);
    api
}

/// JSON Schema in the dialect of OpenAPI 3.1.
pub(super) fn settings() -> SchemaSettings {
    SchemaSettings::draft2020_12().with(|settings| settings.definitions_path = "/components/schemas".into())
}

/// Adds an error response with this status.
pub(super) fn error_response(operation: &mut Operation, status: StatusCode) {
    add_response(
        operation,
        status,
        ReferenceOr::ref_(&format!("#/components/responses/{}", status.as_str())),
    );
}

/// Adds the details that cannot be derived from an operation's types: its name, description and errors.
pub(super) fn operation(
    id: &str,
    what: &str,
    errors: &[ErrorKind],
) -> impl FnOnce(TransformOperation<'_>) -> TransformOperation<'_> {
    move |mut operation| {
        for kind in errors {
            error_response(operation.inner_mut(), problem::status(*kind));
        }
        let responses = &mut operation.inner_mut().responses.get_or_insert_default().responses;
        responses.sort_unstable_keys();
        // The schema of a list response has no description, so use the operation's.
        let plain = responses.values_mut().filter_map(ReferenceOr::as_item_mut);
        plain
            .filter(|response| response.description.is_empty())
            .for_each(|response| response.description = what.into());
        operation.id(id).description(what)
    }
}

/// Makes the body of an operation optional.
pub(super) fn optional_body(mut operation: TransformOperation<'_>) -> TransformOperation<'_> {
    if let Some(ReferenceOr::Item(body)) = &mut operation.inner_mut().request_body {
        body.required = false;
    }
    operation
}

/// Adds a text response of this media type.
pub(super) fn text<'o>(
    mut operation: TransformOperation<'o>,
    status: StatusCode,
    kind: &str,
    what: &str,
) -> TransformOperation<'o> {
    let content = [(kind.to_owned(), MediaType::default())].into_iter().collect();
    let response = Response { description: what.into(), content, ..Response::default() };
    add_response(operation.inner_mut(), status, ReferenceOr::Item(response));
    operation
}

fn add_response(operation: &mut Operation, status: StatusCode, response: ReferenceOr<Response>) {
    let responses = &mut operation.responses.get_or_insert_default().responses;
    responses.insert(aide::openapi::StatusCode::Code(status.as_u16()), response);
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::describe;

    #[test]
    fn every_operation_is_documented() {
        let Description(api) = describe();
        let mut ids = BTreeSet::new();
        for (path, method, operation) in api.operations() {
            let id = operation.operation_id.clone().unwrap_or_default();
            assert!(
                !id.is_empty() && ids.insert(id.clone()),
                "{method} {path}: empty or duplicate id {id:?}"
            );
            assert!(
                operation.description.as_ref().is_some_and(|what| !what.is_empty()),
                "{id} has no description"
            );
            let responses = &operation.responses.as_ref().expect("responses").responses;
            let good =
                responses.keys().filter(|status| matches!(status, aide::openapi::StatusCode::Code(200..300)));
            assert_eq!(good.count(), 1, "{id}: expected one success response");
            for parameter in operation.parameters.iter().filter_map(ReferenceOr::as_item) {
                let parameter = parameter.parameter_data_ref();
                assert!(parameter.description.is_some(), "{id}: {} has no description", parameter.name);
            }
        }
    }
}
