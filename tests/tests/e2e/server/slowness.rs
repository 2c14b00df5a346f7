//! A slow server makes warren late, but does not leave it broken.

use tests::Lab;

use super::{lone_host, running, wait_until_healthy};

#[test]
fn the_agent_waits_for_a_slow_engine() {
    let lab = Lab::new("slow");
    let mut server = lone_host(&lab);

    // The second delay is longer than the agent's unit allows for a start.
    for delay_s in [7, 30] {
        server.delay_engine(delay_s);
        server.shut_down();
        server.boot();
        assert_eq!(running(&server), ["plain", "web"]);
        assert_eq!(server.run("systemctl show -P NRestarts warren").stdout, "0\n");
        server.run("systemctl restart warren").ok();
        wait_until_healthy(&server);
    }

    server.delay_engine(0);
    server.run("rm /run/warren/engine.sock && warren up && systemctl restart warren").ok();
    server.reaches("web", "web");
}
