//! The catalog, read by a plain client and by Docker's own. `stack` has the tests with Traefik and Prometheus. Comments name the
//! public reports about other products that a check repeats.

mod differential;
mod life;
mod promises;

use tests::programs::catalog::CatalogClient;
use tests::programs::docker::{Docker, IMAGE};

use crate::runtimes::shop::{Shop, words};

/// The container `client`, on the host without Docker.
fn reader(shop: &Shop) -> CatalogClient {
    CatalogClient::new(&shop.other, shop.client.netns())
}

/// Starts an HTTP server on port 80.
#[track_caller]
pub fn serve(docker: &Docker, name: &str, options: &str) {
    docker
        .run(&words(&format!("run -d --stop-signal KILL --name {name} {options} {IMAGE} busybox httpd -f")))
        .ok();
}
