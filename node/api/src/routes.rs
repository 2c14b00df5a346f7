//! Every route with its documentation.

use aide::axum::ApiRouter;
use aide::axum::routing::{delete_with, get_with, post_with};
use aide::transform::TransformOperation;
use axum::Json;
use axum::extract::DefaultBodyLimit;
use axum::http::StatusCode;
use node_state::error::ErrorKind::{Conflict, Failed, NotFound, PermissionDenied, Timeout, Unavailable};

use super::openapi::{Description, operation, optional_body, text};
use super::public::{OPENMETRICS, health, metrics, ready};
use super::v1::{
    catalog, diagnose, drain, findings, forwards, guests, hosts, invitations, map, members, names, networks,
    region, reset, rotate_keys, rules, status, stored_state, traffic,
};
use super::{ApiState, openapi, page};

const HTML: &str = "text/html; charset=utf-8";
const PLAIN: &str = "text/plain; charset=utf-8";

/// The OpenAPI description of all routes.
pub fn describe() -> Description {
    openapi::document(private, public)
}

async fn description() -> Json<Description> {
    Json(describe())
}

/// The routes on the Unix socket.
pub(super) fn private() -> ApiRouter<ApiState> {
    member_routes()
        .merge(network_routes())
        .merge(rule_routes())
        .merge(region_routes())
        .merge(trust_routes())
        .merge(traffic_routes())
        .merge(catalog_routes())
        .merge(forward_routes())
        .merge(guest_routes())
        .merge(host_routes())
        .merge(monitoring_routes())
        .api_route(
            "/v1/openapi.json",
            get_with(description, operation("openapi", "Returns this description of the API.", &[])),
        )
}

fn member_routes() -> ApiRouter<ApiState> {
    let drain = post_with(drain::drain_container, |documented| {
        let about = "Stops new connections to a container, or undoes that. Waits up to `timeout_s` for a successor that is \
                     starting and for the container's last answers, and up to 5 s for the hosts of its networks. The \
                     drain goes on if the caller leaves.";
        optional_body(operation("drainContainer", about, &[NotFound, Conflict, Unavailable, Failed])(
            documented,
        ))
    });
    let about = "Drains several containers together, or undoes that.";
    let drains = post_with(
        drain::drain_containers,
        operation("drainContainers", about, &[NotFound, Conflict, Unavailable, Failed]),
    );
    ApiRouter::new().api_route("/v1/drain/{id}", drain).api_route("/v1/drains", drains).api_route(
        "/v1/networks/{network}/members/{id}",
        get_with(
            members::inspect,
            operation("inspectMember", "Returns a member of this host.", &[NotFound]),
        )
        .put_with(
            members::attach,
            operation(
                "attach",
                "Attaches a container to a network. The response arrives when the container can reach the network's \
                 members on all hosts, or after `wait_ms`. Attaching a member again returns it unchanged.",
                &[NotFound, Conflict, PermissionDenied, Unavailable, Timeout, Failed],
            ),
        )
        .delete_with(
            members::detach,
            operation(
                "detach",
                "Detaches a container from a network, and cancels an attach in progress.",
                &[NotFound, Conflict, Unavailable, Failed],
            ),
        ),
    )
}

fn network_routes() -> ApiRouter<ApiState> {
    ApiRouter::new()
        .api_route(
            "/v1/networks",
            get_with(networks::list, operation("listNetworks", "Lists the region's networks.", &[])),
        )
        .api_route(
            "/v1/networks/{network}",
            get_with(
                networks::inspect,
                operation("inspectNetwork", "Returns the details of a network.", &[NotFound]),
            )
            .put_with(
                networks::create,
                operation(
                    "createNetwork",
                    "Creates a network. Succeeds if the network exists with the same subnet.",
                    &[Conflict, Unavailable, Timeout, Failed],
                ),
            )
            .patch_with(
                networks::update,
                operation(
                    "updateNetwork",
                    "Updates a network. It then stays, with its settings, until it is removed.",
                    &[NotFound, PermissionDenied, Unavailable, Failed],
                ),
            )
            .delete_with(
                networks::remove,
                operation(
                    "removeNetwork",
                    "Removes a network that has no members, whichever hosts have created it. It stays if it has \
                     `unreached_keepers`.",
                    &[NotFound, Conflict, Unavailable, Failed],
                ),
            ),
        )
        .api_route(
            "/v1/networks/{network}/check",
            post_with(
                networks::check,
                operation(
                    "checkNetwork",
                    "Fails if a change of the settings or the mode would be refused. Changes nothing.",
                    &[NotFound, Conflict, PermissionDenied, Unavailable, Timeout, Failed],
                ),
            ),
        )
}

fn rule_routes() -> ApiRouter<ApiState> {
    let change = "Changes a network's rules or their mode. Only an issuer can. The response arrives when the \
                  network's hosts have confirmed, or after 5 s.";
    let change =
        operation("changeRules", change, &[NotFound, Conflict, PermissionDenied, Unavailable, Failed]);
    let inspect =
        get_with(rules::inspect, operation("inspectRules", "Returns a network's rules.", &[NotFound]));
    let suggest = operation("suggestRules", "Lists the observed traffic that no rule allows.", &[NotFound]);
    ApiRouter::new()
        .api_route(
            "/v1/rules",
            get_with(rules::list, operation("listRules", "Lists the rules of all networks.", &[])),
        )
        .api_route("/v1/networks/{network}/rules", inspect.patch_with(rules::change, change))
        .api_route("/v1/networks/{network}/rules/suggestions", get_with(rules::suggest, suggest))
        .layer(DefaultBodyLimit::max(super::RULES_BYTES_MAX))
}

fn trust_routes() -> ApiRouter<ApiState> {
    ApiRouter::new()
        .api_route(
            "/v1/region",
            get_with(
                region::inspect,
                operation("inspectRegion", "Returns the region's certificates and revocations.", &[]),
            ),
        )
        .api_route(
            "/v1/region/revocations/confirm",
            post_with(region::confirm_revocation, operation("confirmRevocation", "Asks all live hosts whether a revocation is in force.", &[Conflict])),
        )
        .api_route(
            "/v1/region/statements",
            post_with(
                region::add_statements,
                operation(
                    "addStatements",
                    "Changes the region's authorities or revokes hosts. The region's CA, or a host that issues \
                     certificates, must have signed the statements.",
                    &[PermissionDenied, Failed],
                ),
            ),
        )
}

fn region_routes() -> ApiRouter<ApiState> {
    ApiRouter::new()
        .api_route(
            "/v1/hosts",
            get_with(hosts::list, operation("listHosts", "Lists the region's hosts.", &[])),
        )
        .api_route(
            "/v1/hosts/{host}",
            delete_with(
                hosts::remove,
                operation(
                    "removeHost",
                    "Removes a dead host from the region, and releases the addresses and ordinals of its members.",
                    &[NotFound, Conflict, Unavailable, Failed],
                ),
            ),
        )
        .api_route(
            "/v1/hosts/{host}/readmit",
            post_with(
                hosts::readmit,
                operation(
                    "readmitHost",
                    "Lets a host renew its expired certificate, with the same key and limit. Only an issuer does this.",
                    &[NotFound, Conflict, Unavailable, Failed],
                ),
            ),
        )
        .api_route(
            "/v1/invitations",
            post_with(invitations::invite, |documented| {
                let about = "Creates a token that lets new hosts join the region.";
                optional_body(operation("invite", about, &[Conflict, Unavailable, Timeout, Failed])(documented))
            })
            .get_with(
                invitations::list,
                operation("listInvitations", "Lists the invitations of all issuers.", &[PermissionDenied]),
            ),
        )
        .api_route(
            "/v1/invitations/{id}/withdraw",
            post_with(
                invitations::withdraw,
                operation(
                    "withdrawInvitation",
                    "Ends an invitation. The hosts that have joined with it stay.",
                    &[NotFound, PermissionDenied, Unavailable, Timeout, Failed],
                ),
            ),
        )
        .api_route(
            "/v1/members",
            get_with(members::list, operation("listMembers", "Lists the region's members.", &[])),
        )
        .api_route(
            "/v1/names",
            get_with(
                names::list,
                operation("listNames", "Lists the DNS names of an app or a network, or else those of the networks with members on this host.", &[]),
            ),
        )
        .api_route(
            "/v1/lookup",
            get_with(
                names::look_up,
                operation("lookup", "Resolves a name as a container on this host would.", &[NotFound, Failed]),
            ),
        )
        .api_route(
            "/v1/explain",
            get_with(
                diagnose::explain,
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
                diagnose::ping,
                operation("ping", "Pings a container from a container on this host, once.", &[NotFound]),
            ),
        )
}

fn traffic_routes() -> ApiRouter<ApiState> {
    let map =
        operation("map", "Returns which apps talk to each other in each network, on all hosts.", &[NotFound]);
    let requests = operation(
        "listRequests",
        "Lists the latest HTTP requests to an app, on all hosts. Requires request observation in its network.",
        &[NotFound, Conflict],
    );
    ApiRouter::new()
        .api_route("/v1/map", get_with(map::map, map))
        .api_route("/v1/requests", get_with(map::requests, requests))
}

fn catalog_routes() -> ApiRouter<ApiState> {
    let about =
        "Lists the containers of all hosts, each with whether this host's catalog has it, or why not.";
    ApiRouter::new()
        .api_route("/v1/catalog", get_with(catalog::list, operation("listCatalog", about, &[NotFound])))
}

fn forward_routes() -> ApiRouter<ApiState> {
    let list =
        operation("listForwards", "Lists what `warren forward` and `warren expose` run on this host.", &[]);
    let add = operation(
        "addForward",
        "Starts a forward, and keeps it through restarts and reboots. The same request again changes nothing.",
        &[NotFound, Conflict, PermissionDenied, Unavailable, Timeout, Failed],
    );
    let remove =
        operation("removeForward", "Ends a forward and its connections.", &[NotFound, Unavailable, Failed]);
    let restart = operation(
        "restartForward",
        "Replaces the process of a stored forward, which ends its connections.",
        &[NotFound, Conflict, Unavailable, Timeout, Failed],
    );
    ApiRouter::new()
        .api_route("/v1/forwards", get_with(forwards::list, list).post_with(forwards::add, add))
        .api_route("/v1/forwards/{id}", delete_with(forwards::remove, remove))
        .api_route("/v1/forwards/{id}/restart", post_with(forwards::restart, restart))
}

fn guest_routes() -> ApiRouter<ApiState> {
    let list = operation("listGuests", "Asks all hosts for their guests.", &[]);
    let add = operation(
        "addGuest",
        "Lets a laptop or a phone connect to this host. Only this response has its file.",
        &[NotFound, Conflict, PermissionDenied, Unavailable, Timeout, Failed],
    );
    let remove = operation(
        "removeGuest",
        "Removes a guest of this host, and cuts its connections.",
        &[NotFound, Unavailable, Failed],
    );
    ApiRouter::new()
        .api_route("/v1/guests", get_with(guests::list, list).post_with(guests::add, add))
        .api_route("/v1/guests/{name}", delete_with(guests::remove, remove))
}

fn host_routes() -> ApiRouter<ApiState> {
    ApiRouter::new()
        .api_route(
            "/v1/status",
            get_with(
                status::status,
                operation("status", "Returns the state of the agent and its region.", &[]),
            ),
        )
        .api_route(
            "/v1/findings",
            get_with(findings::list, operation("listFindings", "Asks all hosts for their findings.", &[PermissionDenied])),
        )
        .api_route(
            "/v1/events",
            get_with(status::events, operation("events", "Lists recent events, the oldest first.", &[])),
        )
        .api_route(
            "/v1/traffic",
            get_with(
                traffic::traffic,
                operation("traffic", "Returns the traffic counters of this host's members.", &[]),
            ),
        )
        .api_route(
            "/v1/doctor",
            get_with(
                diagnose::doctor,
                operation(
                    "doctor",
                    "Checks this host's kernel state, and the clocks and tunnels of the other hosts.",
                    &[],
                ),
            ),
        )
        .api_route(
            "/v1/drain",
            post_with(drain::drain, |documented| {
                let about = "Stops accepting containers on this host and removes its members from DNS, or undoes that.";
                optional_body(operation("drain", about, &[Unavailable, Failed])(documented))
            }),
        )
        .api_route(
            "/v1/rotate-keys",
            post_with(rotate_keys::rotate_keys, |documented| {
                let about = "Gives members of this host new WireGuard keys. Their connections stay open.";
                optional_body(operation("rotateKeys", about, &[NotFound, Failed])(documented))
            }),
        )
        .api_route("/v1/state/save", post_with(stored_state::save, operation("save_state",
            "Writes the other hosts' records to disk now, for a backup.", &[Unavailable, Failed])))
        .api_route("/v1/state/forget-lost", post_with(stored_state::forget_lost, operation("forget_lost",
            "Withdraws the guests, forwards and invitations that this host has lost.", &[Unavailable, Failed])))
        .api_route(
            "/v1/reset",
            post_with(
                reset::reset,
                operation(
                    "reset",
                    "Detaches all members of this host. The agent keeps running.",
                    &[Conflict, Unavailable, Timeout, Failed],
                ),
            ),
        )
}

/// The routes on both listeners.
fn monitoring_routes() -> ApiRouter<ApiState> {
    ApiRouter::new()
        .api_route("/metrics", get_with(metrics, metrics_operation))
        .api_route(
            "/healthz",
            get_with(health, |documented| {
                let documented =
                    operation("health", "Liveness probe for the agent's event loop.", &[])(documented);
                let documented = text(documented, StatusCode::OK, PLAIN, "The event loop is responding.");
                text(documented, StatusCode::SERVICE_UNAVAILABLE, PLAIN, "The event loop is stuck.")
            }),
        )
        .api_route(
            "/readyz",
            get_with(ready, |documented| {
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
}

/// The read-only routes on TCP.
pub(super) fn public() -> ApiRouter<ApiState> {
    monitoring_routes()
        .api_route(
            "/",
            get_with(page::page, |documented| {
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
            get_with(page::explain, |documented| {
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
