//! Finds out what the containers of one side see. The probes run on threads in the containers' namespaces.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{ErrorKind, Read as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4, TcpStream};

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use serde_json::Value;
use tests::clients::dns;
use tests::programs::docker::Docker;
use tests::{Netns, patience, seconds};

/// The port on which each container replies with the name of its network namespace.
pub const PORT: u16 = 7;
/// The name server that Docker writes into resolv.conf.
const RESOLVER: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 11), 53);

/// Containers by name.
pub type Containers = BTreeMap<String, Listed>;
/// The names of the containers that answer at a name's addresses, or what went wrong. Empty if there is no such name.
pub type Answerers = BTreeSet<String>;

/// What Docker reports about a container.
#[derive(Debug, Clone)]
pub struct Listed {
    pub id: String,
    /// The index of its daemon.
    pub host: usize,
    pub state: String,
    /// 0 unless it is running or paused.
    pub pid: i32,
    /// Whether it was started with `--rm`.
    pub is_auto_removed: bool,
    /// Its Compose project and service.
    pub service: Option<(String, String)>,
    /// Its networks, each with its address while it has one.
    pub networks: BTreeMap<String, Option<IpAddr>>,
    /// Its aliases and its host name, unless that is its id.
    pub aliases: Vec<String>,
}

impl Listed {
    pub fn is_of(&self, project: &str, service: &str) -> bool {
        self.service.as_ref().is_some_and(|(p, s)| p == project && s == service)
    }

    /// Parses the result of `docker inspect`. Fails while Docker is still restarting or removing the container.
    fn read(host: usize, json: &Value) -> Result<(String, Listed), String> {
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let name = json["Name"].as_str().ok_or_else(|| json.to_string())?.trim_start_matches('/').to_owned();
        let (id, state) = (text(&json["Id"]).unwrap(), text(&json["State"]["Status"]).unwrap());
        let is_auto_removed = json["HostConfig"]["AutoRemove"] == true;
        let will_be_removed = state == "exited" && is_auto_removed;
        if will_be_removed || !["created", "running", "paused", "exited"].contains(&state.as_str()) {
            return Err(format!("{name} is still {state}"));
        }
        let label = |key: &str| text(&json["Config"]["Labels"][format!("com.docker.compose.{key}")]);
        let networks = json["NetworkSettings"]["Networks"].as_object().cloned().unwrap_or_default();
        let aliases = networks.values().filter_map(|network| network["Aliases"].as_array()).flatten();
        let aliases = aliases.chain([&json["Config"]["Hostname"]]).filter_map(text);
        let address = |network: &Value| network["IPAddress"].as_str()?.parse().ok();
        let listed = Listed {
            aliases: aliases.filter(|alias| *alias != id[..12]).collect(),
            networks: networks.iter().map(|(name, network)| (name.clone(), address(network))).collect(),
            service: label("project").zip(label("service")),
            pid: json["State"]["Pid"].as_i64().unwrap() as i32,
            id,
            host,
            state,
            is_auto_removed,
        };
        Ok((name, listed))
    }
}

/// The containers of these daemons.
pub fn list(daemons: &[Docker]) -> Result<Containers, String> {
    let mut containers = Containers::new();
    for (host, docker) in daemons.iter().enumerate() {
        let get = |path: &str| docker.get(path).map_err(|e| format!("{path}: {e}"));
        for container in get("/containers/json?all=1")?.as_array().ok_or("no list of containers")? {
            let json = get(&format!("/containers/{}/json", container["Id"].as_str().unwrap()))?;
            containers.extend([Listed::read(host, &json)?]);
        }
    }
    Ok(containers)
}

/// Something to look up.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Question {
    Name(String),
    /// The short id of this container, which differs between the sides.
    IdOf(String),
}

impl Question {
    /// The name to send on the side with these containers.
    pub fn text<'a>(&'a self, containers: &'a Containers) -> &'a str {
        match self {
            Question::Name(name) => name,
            Question::IdOf(name) => &containers[name].id[..12],
        }
    }
}

/// Every name that a container has had during a seed. Those that are gone must not resolve any longer.
#[derive(Default)]
pub struct Names(BTreeSet<String>);

impl Names {
    /// Adds the names of these containers, and returns what to look up.
    pub fn questions(&mut self, containers: &Containers) -> Vec<Question> {
        self.0.extend(
            containers.keys().chain(containers.values().flat_map(|container| &container.aliases)).cloned(),
        );
        let ids = containers.keys().cloned().map(Question::IdOf);
        // Docker also knows each name with its network's name appended.
        self.0.insert("api.front".to_owned());
        self.0.iter().cloned().map(Question::Name).chain(ids).collect()
    }
}

/// One side's containers and what they see.
#[derive(Default)]
pub struct Survey {
    pub containers: Containers,
    /// By the container that asks. Only running containers with a network ask.
    pub answers: BTreeMap<(String, Question), Answerers>,
}

impl Survey {
    pub fn take(containers: Containers, questions: &[Question]) -> Result<Survey, String> {
        let mut answers = BTreeMap::new();
        let askers = containers.iter().filter(|(_, c)| c.state == "running" && !c.networks.is_empty());
        for (name, asker) in askers {
            let netns = Netns::at(format!("/proc/{}/ns/net", asker.pid));
            let found =
                netns.try_enter(|| probe(&containers, questions)).map_err(|e| format!("{name}: {e}"))?;
            answers.extend(questions.iter().map(|question| (name.clone(), question.clone())).zip(found));
        }
        Ok(Survey { containers, answers })
    }
}

/// Looks up each question from the calling thread's namespace, and connects to every address.
fn probe(containers: &Containers, questions: &[Question]) -> Vec<Answerers> {
    let mut called = BTreeMap::new();
    let ask = |question: &Question| match dns::lookup_at(
        RESOLVER,
        question.text(containers),
        RecordType::A,
        seconds(2),
    ) {
        Ok(reply) if [ResponseCode::NoError, ResponseCode::NXDomain].contains(&reply.code) => {
            let answerer =
                |address| called.entry(address).or_insert_with(|| call(address, containers)).clone();
            reply.addresses.into_iter().map(answerer).collect()
        }
        Ok(reply) => Answerers::from([format!("the lookup failed: {}", reply.code)]),
        Err(error) => Answerers::from([format!("the lookup failed: {error}")]),
    };
    questions.iter().map(ask).collect()
}

/// The name of the container that answers at an address, or what went wrong.
fn call(address: IpAddr, containers: &Containers) -> String {
    let connect = |port| TcpStream::connect_timeout(&(address, port).into(), patience(seconds(1)));
    let has_address = |container: &Listed| container.networks.values().any(|own| *own == Some(address));
    // Only the kernel answers for a paused container.
    if let Some((name, _)) = containers.iter().find(|(_, c)| c.state == "paused" && has_address(c)) {
        return match connect(PORT + 1) {
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => name.clone(),
            other => format!("{address}, which is paused: {other:?}"),
        };
    }
    let mut reply = String::new();
    let read = connect(PORT).and_then(|mut stream| {
        stream.set_read_timeout(Some(patience(seconds(2))))?;
        stream.read_to_string(&mut reply)
    });
    let replied = |container: &Listed| {
        fs::read_link(format!("/proc/{}/ns/net", container.pid))
            .is_ok_and(|own| own.as_os_str() == reply.trim())
    };
    let answerer = containers.iter().find(|(_, container)| replied(container));
    answerer.map_or_else(|| format!("{address}: {read:?} {reply}"), |(name, _)| name.clone())
}
