//! Finds the Unix user behind a request, for the events. Nothing is allowed or refused because of it.

use std::fs;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use node_agent::caller;
use tokio::net::unix::UCred;

/// The routes for one connection.
pub(super) fn routes_for(peer: Option<UCred>, routes: Router) -> Router {
    // A layer on `routes` itself would copy each route.
    Router::new().fallback_service(routes).layer(from_fn_with_state(peer, name_user))
}

async fn name_user(State(peer): State<Option<UCred>>, request: Request, next: Next) -> Response {
    let user = peer.filter(|_| !request.method().is_safe()).map(user_of);
    caller::work_for(user, next.run(request)).await
}

fn user_of(peer: UCred) -> String {
    // Only root's environment is believed: any other user could blame a colleague.
    let root_process = peer.pid().filter(|_| peer.uid() == 0);
    let uid = root_process.and_then(|pid| login_uid(pid).or_else(|| sudo_uid(pid)));
    name_of(uid.unwrap_or(peer.uid()))
}

/// Who has logged in. It survives `sudo su -`, but not every system sets it.
fn login_uid(pid: i32) -> Option<u32> {
    let uid = fs::read_to_string(format!("/proc/{pid}/loginuid")).ok()?.parse().ok()?;
    (uid != 0 && uid != u32::MAX).then_some(uid)
}

fn sudo_uid(pid: i32) -> Option<u32> {
    let environment = fs::read(format!("/proc/{pid}/environ")).ok()?;
    let uid = environment.split(|byte| *byte == 0).find_map(|entry| entry.strip_prefix(b"SUDO_UID="))?;
    str::from_utf8(uid).ok()?.parse().ok()
}

/// A static binary cannot ask other sources than /etc/passwd.
fn name_of(uid: u32) -> String {
    let number = uid.to_string();
    let users = fs::read_to_string("/etc/passwd").unwrap_or_default();
    let line = users.lines().find(|line| line.split(':').nth(2) == Some(&number));
    line.and_then(|line| line.split(':').next()).map_or(number, str::to_owned)
}
