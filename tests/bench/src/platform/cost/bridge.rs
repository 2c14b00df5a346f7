//! The baseline of an attach: CNI's `bridge` plugin with `host-local`, and a bridge for each container.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use serde_json::json;
use tests::{Container, Host, Lab};

use super::meter::lower_quartile;
use super::{SMALL, Sizes};
use crate::growth::wait_for_cleanup;

/// Where Debian installs the plugins.
const PLUGINS: &str = "/usr/lib/cni";

/// The CPU time of both plugins for one more container, in ms.
pub struct PluginCosts {
    pub small: f64,
    pub full: f64,
}

pub fn attach_costs(sizes: &Sizes) -> io::Result<PluginCosts> {
    if !Path::new(PLUGINS).join("bridge").is_file() {
        let missing = format!("{PLUGINS}/bridge is missing (on Debian, install containernetworking-plugins)");
        return Err(io::Error::other(missing));
    }

    wait_for_cleanup()?;
    let lab = Lab::new("bridge");
    let host = lab.host("a");
    let mut used = Vec::new();
    for number in 0..sizes.full + sizes.rounds {
        let container = host.bare_container(&format!("c{number}"));
        used.push(add(&host, &container, number)?);
    }

    Ok(PluginCosts {
        small: lower_quartile(used[SMALL..SMALL + sizes.rounds].to_vec()),
        full: lower_quartile(used[sizes.full..].to_vec()),
    })
}

/// Attaches the container to a new bridge, and returns the CPU time in ms.
fn add(host: &Host, container: &Container, number: usize) -> io::Result<f64> {
    let config = json!({
        "cniVersion": "1.0.0",
        "name": format!("project{number}"),
        "type": "bridge",
        "bridge": format!("cni{number}"),
        "isGateway": true,
        "ipam": {
            "type": "host-local",
            "subnet": format!("10.{}.{}.0/24", 100 + number / 256, number % 256),
            "dataDir": host.dir().join("ipam"),
        },
    });
    let config_path = host.dir().join("cni.json");
    fs::write(&config_path, config.to_string())?;

    let mut plugin = host.netns().command(&format!("{PLUGINS}/bridge"));
    plugin.stdin(File::open(config_path)?);
    plugin.env("CNI_COMMAND", "ADD").env("CNI_PATH", PLUGINS).env("CNI_IFNAME", "eth0");
    plugin.env("CNI_CONTAINERID", container.name()).env("CNI_NETNS", container.netns().path());

    let before_ms = children_cpu_ms()?;
    let output = plugin.output()?;
    if !output.status.success() {
        let error = String::from_utf8_lossy(&output.stdout);
        return Err(io::Error::other(format!("the bridge plugin failed: {error}")));
    }
    Ok(children_cpu_ms()? - before_ms)
}

/// The CPU time of all children that have been waited for, and of theirs.
fn children_cpu_ms() -> io::Result<f64> {
    // SAFETY: the struct has only integers.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: the call writes to a local variable, which outlives it.
    if unsafe { libc::getrusage(libc::RUSAGE_CHILDREN, &raw mut usage) } != 0 {
        return Err(io::Error::last_os_error());
    }

    let seconds = usage.ru_utime.tv_sec + usage.ru_stime.tv_sec;
    let microseconds = usage.ru_utime.tv_usec + usage.ru_stime.tv_usec;
    Ok(seconds as f64 * 1e3 + microseconds as f64 / 1e3)
}
