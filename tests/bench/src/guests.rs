//! A guest beside a device that connects to WireGuard in a container of the same host, with masquerading. Both devices are
//! behind NAT, and the server is on another host. Without WireGuard in the kernel, that container and the devices run wireguard-go.

mod pauses;

use std::io;
use std::net::IpAddr;

use tests::checks::cost::{cpu_s, resident_mb};
use tests::process::{self, Background};
use tests::programs::device::{DeviceTunnel, device_at, public_device, setting};
use tests::underlay::internet::Internet;
use tests::underlay::topology::Nat;
use tests::wait::pause;
use tests::{Container, Host, Lab, Netns, lab, seconds};

use crate::datapath::{current_wireguard_go, mean_ping_ms};
use crate::report::Row;
use crate::turns::{ClientPath, download_mbits, medians, upload_mbits};

const CONTROL: &str = "a WireGuard container";
const IDLE_GUESTS: u8 = 100;
const ECHO: u16 = 3000;

struct TwoDevices {
    guest: DeviceTunnel,
    control: DeviceTunnel,
    server: IpAddr,
}

pub fn measure() -> io::Result<Vec<Row>> {
    process::need(&["iperf3", "wg"]);
    let wireguard_go = current_wireguard_go()?;
    let lab = Lab::new("bench-guests");
    let internet = Internet::new(&lab);
    let site = internet.site(Nat::Random, false);
    let hosts = ["a", "b"].map(|name| internet.public(name));
    for host in &hosts {
        host.set("gossip.interval_ms", "500");
    }
    lab::start(&hosts);
    let [a, b] = &hosts;

    let server = b.container("db");
    let _echo = server.echo(ECHO);
    let _iperf = Background::start(server.netns().command("iperf3"), "-s --logfile /dev/null");
    server.join("shop", "db", "web");
    let container = a.container("vpn");
    container.join("shop", "vpn", "web");
    let file = add(a, "alice");
    let control = ControlServer::start(&wireguard_go, a, &container, setting(&file, "AllowedIPs")[1]);

    let guest = DeviceTunnel::up_with(&wireguard_go, &device_at(&lab, &site, 10), &file);
    let devices = TwoDevices {
        server: guest.reaches("db.shop.internal", ECHO),
        guest,
        control: DeviceTunnel::up_with(&wireguard_go, &device_at(&lab, &site, 20), &control.device_file),
    };
    let mut rows = devices.speed("")?;
    rows.extend(pauses::moves(&devices, &site, server.netns())?);
    rows.push(pauses::restarts(a, &devices, "")?);
    rows.extend(pauses::cuts(a, &device_at(&lab, &site, 30))?);

    let agent = a.agent_pid() as i32;
    let memory_mb = resident_mb(agent)?;
    let _idle = Vec::from_iter((0..IDLE_GUESTS).map(|number| idle_guest(&lab, a, number)));
    pause(seconds(30));
    let used_s = cpu_s(agent)?;
    pause(seconds(30));
    rows.push(Row::figure("the agent's CPU with 100 idle guests", "%", (cpu_s(agent)? - used_s) / 0.3));
    rows.push(
        Row::figure("what they add to its memory", "MB", resident_mb(agent)? - memory_mb).at_most(20.0),
    );
    rows.extend(devices.speed(", beside them")?);
    rows.push(pauses::restarts(a, &devices, ", beside them")?);
    Ok(rows)
}

fn add(host: &Host, arguments: &str) -> String {
    host.shell(&format!("warren guest add --network shop {arguments}")).ok().stdout.clone()
}

/// It has made one request, and then sends only keepalives.
fn idle_guest(lab: &Lab, host: &Host, number: u8) -> DeviceTunnel {
    let tunnel = DeviceTunnel::up(&public_device(lab, 100 + number), &add(host, &format!("idle{number}")));
    tunnel.reaches("db.shop.internal", ECHO);
    tunnel
}

struct ControlServer {
    _tunnel: DeviceTunnel,
    device_file: String,
}

impl ControlServer {
    /// Publishes the container's port as Docker does.
    fn start(program: &str, host: &Host, container: &Container, subnet: &str) -> ControlServer {
        let keys =
            host.shell("for _ in 1 2; do key=$(wg genkey); echo $key; echo $key | wg pubkey; done").stdout;
        let [own_key, own_public, device_key, device_public] = Vec::from_iter(keys.lines())[..] else {
            panic!("{keys}")
        };
        let own_file = format!(
            "[Interface]\nPrivateKey = {own_key}\nListenPort = 51821\nAddress = 198.18.0.1/32\nMTU = 1280\n\
             [Peer]\nPublicKey = {device_public}\nAllowedIPs = 198.18.0.2/32\n"
        );
        let device_file = format!(
            "[Interface]\nPrivateKey = {device_key}\nAddress = 198.18.0.2/32\nMTU = 1280\n[Peer]\nPublicKey = {own_public}\n\
             Endpoint = {}:51821\nAllowedIPs = {subnet}\nPersistentKeepalive = 25\n",
            host.address()
        );

        translate(
            host.netns(),
            "prerouting",
            &format!("udp dport 51821 dnat to {}", container.docker_address()),
        );
        translate(container.netns(), "postrouting", "ip saddr 198.18.0.2 masquerade");
        ControlServer { _tunnel: DeviceTunnel::up_with(program, container.netns(), &own_file), device_file }
    }
}

fn translate(netns: &Netns, hook: &str, rule: &str) {
    netns.sysctl("net/ipv4/ip_forward", "1");
    netns
        .run(&format!("nft table ip vpn {{ chain vpn {{ type nat hook {hook} priority 0 ; {rule} ; }} ; }}"));
}

impl TwoDevices {
    fn speed(&self, condition: &str) -> io::Result<Vec<Row>> {
        let paths = [&self.guest, &self.control]
            .map(|tunnel| ClientPath { client: &tunnel.netns, server: self.server });
        let [upload, control_upload] = medians(&paths, upload_mbits)?;
        let [download, control_download] = medians(&paths, download_mbits)?;
        let [ping, control_ping] =
            medians(&paths, |device, server| Ok(1000.0 * mean_ping_ms(device, server, "-c 100 -i 0.01")?))?;

        Ok(vec![
            Row::figure(format!("one upload{condition}"), "Mbit/s", upload)
                .beside(CONTROL, control_upload)
                .at_least(control_upload),
            Row::figure(format!("one download{condition}"), "Mbit/s", download)
                .beside(CONTROL, control_download)
                .at_least(control_download),
            Row::figure(format!("a ping{condition}"), "µs", ping)
                .beside(CONTROL, control_ping)
                .at_most(control_ping + 300.0),
        ])
    }
}
