//! Nebula between the same hosts as warren, with the first host as its lighthouse and relay.

use std::fs;
use std::io;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Command, Stdio};

use tests::Host;
use tests::process::Background;

/// The address of the host with this index.
pub fn address(index: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 201, 0, index as u8 + 1)
}

/// Starts Nebula on each host. Only hosts that are marked use the relay, so the others measure a direct path.
pub fn start(dir: &Path, hosts: &[(&Host, bool)]) -> io::Result<Vec<Background>> {
    let certify = |arguments: &str| {
        let status = Command::new("nebula-cert").args(arguments.split(' ')).current_dir(dir).status()?;
        if status.success() {
            Ok(())
        } else {
            Err(io::Error::other(format!("nebula-cert {arguments} failed")))
        }
    };
    certify("ca -name bench")?;
    let (lighthouse, public, shown) = (address(0), hosts[0].0.address(), dir.display());
    let mut daemons = Vec::new();
    for (index, (host, is_relayed)) in hosts.iter().enumerate() {
        let (name, is_first) = (host.name(), index == 0);
        certify(&format!("sign -name {name} -ip {}/24", address(index)))?;
        let lighthouses = if is_first { String::new() } else { lighthouse.to_string() };
        let relays = if *is_relayed { &lighthouses } else { "" };
        let any = "[{port: any, proto: any, host: any}]";
        let config = format!(
            "pki: {{ca: {shown}/ca.crt, cert: {shown}/{name}.crt, key: {shown}/{name}.key}}\n\
             static_host_map: {{{lighthouse}: ['{public}:4242']}}\n\
             lighthouse: {{am_lighthouse: {is_first}, hosts: [{lighthouses}]}}\n\
             listen: {{host: 0.0.0.0, port: 4242, read_buffer: 4194304, write_buffer: 4194304}}\n\
             punchy: {{punch: true, respond: true}}\n\
             relay: {{am_relay: {is_first}, use_relays: {is_relayed}, relays: [{relays}]}}\n\
             tun: {{dev: nebula0, mtu: 1390}}\n\
             firewall: {{outbound: {any}, inbound: {any}}}\n"
        );
        let file = dir.join(format!("{name}.yml"));
        fs::write(&file, config)?;
        let mut command = host.netns().command("nebula");
        command.arg("-config").arg(file).stdout(Stdio::null());
        daemons.push(Background::start(command, ""));
    }
    Ok(daemons)
}
