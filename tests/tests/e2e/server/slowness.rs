//! A slow server makes warren late, but does not leave it broken.

use tests::Lab;

use super::{lone_host, running, wait_until_healthy};

/// moby 42747, 19380: a helper process, or the start itself, outlasts a time limit.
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

#[test]
fn a_container_that_needs_over_a_minute_starts_as_on_a_bridge() {
    let lab = Lab::new("slowrun");
    let server = lone_host(&lab);
    server.write(
        "/usr/bin/slow-runc",
        "#!/bin/sh\ncase \"$*\" in *' create '*) sleep 75;; esac\nexec runc \"$@\"\n",
    );
    server.write("/etc/docker/daemon.json", r#"{"runtimes": {"slow": {"path": "/usr/bin/slow-runc"}}}"#);
    server.run("chmod +x /usr/bin/slow-runc && systemctl restart docker").ok();

    std::thread::scope(|scope| {
        scope.spawn(|| _ = server.run("docker run -d --runtime slow --name control web").ok());
        server.run("docker run -d --runtime slow --network private --name late web").ok();
    });
    server.reaches("late", "web.private.internal");
    server.reaches("web", "late.private.internal");
    wait_until_healthy(&server);
}
