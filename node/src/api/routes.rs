//! Every route with its documentation.

use aide::axum::ApiRouter;
use aide::axum::routing::{delete_with, get_with, post_with};
use aide::transform::TransformOperation;
use axum::Json;
use axum::http::StatusCode;
use netplumb::Kernel;

use super::openapi::{Description, operation, optional_body, text};
use super::public::{OPENMETRICS, health, metrics, ready};
use super::v1::{
    diagnose, drain, hosts, invitations, map, members, names, networks, region, reset, rotate_keys, status,
    traffic,
};
use super::{ApiState, openapi, page};
use crate::error::ErrorKind::{Conflict, Failed, NotFound, PermissionDenied, Timeout, Unavailable};
use crate::store::Store;

const HTML: &str = "text/html; charset=utf-8";
const PLAIN: &str = "text/plain; charset=utf-8";

/// The OpenAPI description of all routes.
pub(crate) fn describe<K: Kernel, S: Store + Clone>() -> Description {
    openapi::document(private::<K, S>, public::<K, S>)
}

async fn description<K: Kernel, S: Store + Clone>() -> Json<Description> {
    Json(describe::<K, S>())
}

/// The routes on the Unix socket.
pub(super) fn private<K: Kernel, S: Store + Clone>() -> ApiRouter<ApiState<K, S>> {
    member_routes::<K, S>()
        .merge(network_routes::<K, S>())
        .merge(region_routes::<K, S>())
        .merge(trust_routes::<K, S>())
        .merge(traffic_routes::<K, S>())
        .merge(host_routes::<K, S>())
        .api_route("/metrics", get_with(metrics::<K, S>, metrics_operation))
        .api_route(
            "/v1/openapi.json",
            get_with(description::<K, S>, operation("openapi", "Returns this description of the API.", &[])),
        )
}

fn member_routes<K: Kernel, S: Store + Clone>() -> ApiRouter<ApiState<K, S>> {
    ApiRouter::new().api_route(
        "/v1/networks/{network}/members/{id}",
        get_with(
            members::inspect::<K, S>,
            operation("inspectMember", "Returns a member of this host.", &[NotFound]),
        )
        .put_with(
            members::attach::<K, S>,
            operation(
                "attach",
                "Attaches a container to a network. The response arrives when the container can reach the network's \
                 members on all hosts, or after `wait_ms`. Attaching a member again returns it unchanged.",
                &[NotFound, Conflict, PermissionDenied, Unavailable, Timeout, Failed],
            ),
        )
        .delete_with(
            members::detach::<K, S>,
            operation(
                "detach",
                "Detaches a container from a network, and cancels an attach in progress.",
                &[NotFound, Unavailable, Failed],
            ),
        ),
    )
}

fn network_routes<K: Kernel, S: Store + Clone>() -> ApiRouter<ApiState<K, S>> {
    ApiRouter::new()
        .api_route(
            "/v1/networks",
            get_with(networks::list::<K, S>, operation("listNetworks", "Lists the region's networks.", &[])),
        )
        .api_route(
            "/v1/networks/{network}",
            get_with(
                networks::inspect::<K, S>,
                operation("inspectNetwork", "Returns the details of a network.", &[NotFound]),
            )
            .put_with(
                networks::create::<K, S>,
                operation(
                    "createNetwork",
                    "Creates a network. Succeeds if the network exists with the same subnet.",
                    &[Conflict, Unavailable, Timeout, Failed],
                ),
            )
            .patch_with(
                networks::update::<K, S>,
                operation(
                    "updateNetwork",
                    "Updates a network that was created on this host or has members here.",
                    &[NotFound, Unavailable, Failed],
                ),
            )
            .delete_with(
                networks::remove::<K, S>,
                operation(
                    "removeNetwork",
                    "Removes a network that was created on this host and has no members.",
                    &[NotFound, Conflict, Unavailable, Failed],
                ),
            ),
        )
}

fn trust_routes<K: Kernel, S: Store + Clone>() -> ApiRouter<ApiState<K, S>> {
    ApiRouter::new()
        .api_route(
            "/v1/region",
            get_with(
                region::inspect::<K, S>,
                operation("inspectRegion", "Returns the region's certificates and revocations.", &[]),
            ),
        )
        .api_route(
            "/v1/region/statements",
            post_with(
                region::add_statements::<K, S>,
                operation(
                    "addStatements",
                    "Changes the region's authorities or revokes hosts. The region's CA, or a host that issues \
                     certificates, must have signed the statements.",
                    &[PermissionDenied, Failed],
                ),
            ),
        )
}

fn region_routes<K: Kernel, S: Store + Clone>() -> ApiRouter<ApiState<K, S>> {
    ApiRouter::new()
        .api_route(
            "/v1/hosts",
            get_with(hosts::list::<K, S>, operation("listHosts", "Lists the region's hosts.", &[])),
        )
        .api_route(
            "/v1/hosts/{host}",
            delete_with(
                hosts::remove::<K, S>,
                operation(
                    "removeHost",
                    "Removes a dead host from the region, and releases the addresses and ordinals of its members.",
                    &[NotFound, Conflict, Unavailable],
                ),
            ),
        )
        .api_route(
            "/v1/invitations",
            post_with(invitations::invite::<K, S>, |documented| {
                let about = "Creates a token that lets new hosts join the region.";
                optional_body(operation("invite", about, &[Conflict, Unavailable, Timeout, Failed])(documented))
            }),
        )
        .api_route(
            "/v1/members",
            get_with(members::list::<K, S>, operation("listMembers", "Lists the region's members.", &[])),
        )
        .api_route(
            "/v1/names",
            get_with(
                names::list::<K, S>,
                operation("listNames", "Lists the DNS names of networks with members on this host.", &[]),
            ),
        )
        .api_route(
            "/v1/lookup",
            get_with(
                names::look_up::<K, S>,
                operation("lookup", "Resolves a name as a container on this host would.", &[NotFound, Failed]),
            ),
        )
        .api_route(
            "/v1/explain",
            get_with(
                diagnose::explain::<K, S>,
                operation(
                    "explain",
                    "Checks every step of the path from one container to another, on both hosts.",
                    &[NotFound],
                ),
            ),
        )
        .api_route(
            "/v1/ping",
            get_with(
                diagnose::ping::<K, S>,
                operation("ping", "Pings a container from a container on this host, once.", &[NotFound]),
            ),
        )
}

fn traffic_routes<K: Kernel, S: Store + Clone>() -> ApiRouter<ApiState<K, S>> {
    let map =
        operation("map", "Returns which apps talk to each other in each network, on all hosts.", &[NotFound]);
    let requests = operation(
        "listRequests",
        "Lists the latest HTTP requests to an app, on all hosts. Requires request observation in its network.",
        &[NotFound, Conflict],
    );
    ApiRouter::new()
        .api_route("/v1/map", get_with(map::map::<K, S>, map))
        .api_route("/v1/requests", get_with(map::requests::<K, S>, requests))
}

fn host_routes<K: Kernel, S: Store + Clone>() -> ApiRouter<ApiState<K, S>> {
    ApiRouter::new()
        .api_route(
            "/v1/status",
            get_with(
                status::status::<K, S>,
                operation("status", "Returns the state of the agent and its region.", &[]),
            ),
        )
        .api_route(
            "/v1/events",
            get_with(status::events::<K, S>, operation("events", "Lists recent events, the oldest first.", &[])),
        )
        .api_route(
            "/v1/traffic",
            get_with(
                traffic::traffic::<K, S>,
                operation("traffic", "Returns the traffic counters of this host's members.", &[]),
            ),
        )
        .api_route(
            "/v1/doctor",
            get_with(
                diagnose::doctor::<K, S>,
                operation(
                    "doctor",
                    "Checks this host's kernel state, and the clocks and tunnels of the other hosts.",
                    &[],
                ),
            ),
        )
        .api_route(
            "/v1/drain",
            post_with(drain::drain::<K, S>, |documented| {
                let about = "Stops accepting containers on this host and removes its members from DNS, or undoes that.";
                optional_body(operation("drain", about, &[Unavailable, Failed])(documented))
            }),
        )
        .api_route(
            "/v1/rotate-keys",
            post_with(rotate_keys::rotate_keys::<K, S>, |documented| {
                let about = "Gives members of this host new WireGuard keys. Their connections stay open.";
                optional_body(operation("rotateKeys", about, &[NotFound, Failed])(documented))
            }),
        )
        .api_route(
            "/v1/reset",
            post_with(
                reset::reset::<K, S>,
                operation(
                    "reset",
                    "Detaches all members of this host. The agent keeps running.",
                    &[Conflict, Unavailable, Timeout, Failed],
                ),
            ),
        )
}

/// The read-only routes on TCP.
pub(super) fn public<K: Kernel, S: Store + Clone>() -> ApiRouter<ApiState<K, S>> {
    ApiRouter::new()
        .api_route("/metrics", get_with(metrics::<K, S>, metrics_operation))
        .api_route(
            "/healthz",
            get_with(health::<K, S>, |documented| {
                let documented =
                    operation("health", "Liveness probe for the agent's event loop.", &[])(documented);
                let documented = text(documented, StatusCode::OK, PLAIN, "The event loop is responding.");
                text(documented, StatusCode::SERVICE_UNAVAILABLE, PLAIN, "The event loop is stuck.")
            }),
        )
        .api_route(
            "/readyz",
            get_with(ready::<K, S>, |documented| {
                let about =
                    "Readiness probe: whether the agent has joined its region and can reach other hosts.";
                let documented = operation("ready", about, &[])(documented);
                let documented = text(documented, StatusCode::OK, PLAIN, "The agent is ready.");
                text(
                    documented,
                    StatusCode::SERVICE_UNAVAILABLE,
                    PLAIN,
                    "The reason why the agent is not ready.",
                )
            }),
        )
        .api_route(
            "/",
            get_with(page::page::<K, S>, |documented| {
                let documented =
                    operation("page", "Shows a live map of a network, and the state of the region.", &[])(
                        documented,
                    );
                let documented = text(documented, StatusCode::OK, HTML, "The status page.");
                text(
                    documented,
                    StatusCode::NOT_FOUND,
                    HTML,
                    "The network does not exist. The page lists the others.",
                )
            }),
        )
        .api_route(
            "/explain",
            get_with(page::explain::<K, S>, |documented| {
                let about =
                    "Checks the path of an edge for the status page. Requires the header `warren-page`.";
                let documented = operation("explainEdge", about, &[NotFound, Unavailable])(documented);
                text(documented, StatusCode::OK, HTML, "A part of the status page.")
            }),
        )
}

fn metrics_operation(documented: TransformOperation<'_>) -> TransformOperation<'_> {
    let documented = operation("metrics", "Returns the agent's metrics.", &[Failed])(documented);
    text(documented, StatusCode::OK, OPENMETRICS, "OpenMetrics text.")
}
