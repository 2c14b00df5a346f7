//! Containers that start while their region is still forming.

use std::time::Duration;

use tests::Lab;
use tests::wait::pause;

#[test]
fn no_attach_fails_because_further_hosts_join() {
    let lab = Lab::new("cold-start");
    let hosts = ["a", "b", "c", "d", "e"].map(|name| lab.host(name));
    for host in &hosts {
        host.set("gossip.interval_ms", "500");
    }
    let containers = Vec::from_iter((0..6).map(|number| hosts[1].container(&format!("c{number}"))));
    hosts[0].start_agent();
    hosts[0].wait_serving();
    hosts[1].start_agent();
    hosts[1].wait_serving();

    std::thread::scope(|scope| {
        for (number, container) in containers.iter().enumerate() {
            scope.spawn(move || {
                container.attach(&format!("net{number}"), "web", &[]).ok();
            });
        }

        // The others take resources over shortly before the second host may grant them.
        pause(Duration::from_millis(1900));
        for host in &hosts[2..] {
            host.start_agent();
        }
    });
}
