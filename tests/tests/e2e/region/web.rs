//! Containers that talk over the paths between their hosts.

use std::net::SocketAddr;
use std::time::Duration;

use tests::clients::traffic::Echo;
use tests::workloads::flow::Flow;
use tests::{Attached, Container, Host, eventually, seconds, want};

const PORT: u16 = 8080;

/// A container with an echo server.
pub(crate) struct Web {
    pub(crate) container: Container,
    pub(crate) attached: Attached,
    _echo: Echo,
}

impl Web {
    pub(crate) fn on(host: &Host) -> Web {
        let (container, attached) = host.web();
        Web { _echo: container.echo(PORT), container, attached }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        (self.attached.address, PORT).into()
    }

    /// Waits until datagrams of the full size pass.
    #[track_caller]
    pub(crate) fn reaches(&self, other: &Web) {
        eventually(
            seconds(30),
            &format!("{} reaches {}", self.container.name(), other.container.name()),
            || {
                self.container
                    .ask_udp(other.attached.address, PORT, self.attached.mtu - 28)
                    .map_err(|error| error.to_string())
            },
        );
    }

    pub(crate) fn flow(&self, other: &Web) -> Flow {
        self.reaches(other);
        Flow::start(self.container.netns(), other.address(), 3000, Duration::from_millis(200))
    }
}

#[track_caller]
pub(crate) fn goes_on(flows: &[Flow], what: &str) {
    let before: Vec<_> = flows.iter().map(Flow::rounds).collect();
    eventually(seconds(60), &format!("all connections go on after {what}"), || {
        let stuck =
            flows.iter().zip(&before).enumerate().filter(|(_, (flow, before))| flow.rounds() < **before + 2);
        let stuck: Vec<_> = stuck.map(|(number, _)| number).collect();
        want(stuck.is_empty(), stuck)
    });
}
