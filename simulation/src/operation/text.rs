//! How durations and workloads are written in a file.

use std::time::Duration;

use serde::de::Error as _;
use serde::{Deserialize as _, Deserializer, Serializer};

use super::{NETWORKS_MAX, Workload};

const DURATION_MAX: Duration = Duration::from_secs(48 * 3600);

pub fn serialize<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&humantime::format_duration(*duration))
}

pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    let text = String::deserialize(deserializer)?;
    let duration = humantime::parse_duration(&text).ok().filter(|duration| *duration <= DURATION_MAX);
    duration
        .ok_or_else(|| D::Error::custom(format!("{text:?} is not a time of up to 48h, such as \"500ms\"")))
}

impl From<Workload> for String {
    fn from(Workload { network, app, worker }: Workload) -> String {
        format!("{}.app{app}.net{network}", if worker { "worker" } else { "web" })
    }
}

impl TryFrom<String> for Workload {
    type Error = String;

    fn try_from(text: String) -> Result<Workload, String> {
        parse_workload(&text).ok_or_else(|| {
            format!("{text:?} is not a workload from \"web.app0.net0\" to \"worker.app3.net3\"")
        })
    }
}

fn parse_workload(text: &str) -> Option<Workload> {
    let (process, rest) = text.split_once(".app")?;
    let (app, network) = rest.split_once(".net")?;
    let workload =
        Workload { network: network.parse().ok()?, app: app.parse().ok()?, worker: process == "worker" };
    let is_valid = ["web", "worker"].contains(&process) && workload.app.max(workload.network) < NETWORKS_MAX;
    is_valid.then_some(workload)
}
