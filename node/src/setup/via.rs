//! `warren up --via`: where a host reaches its region from outside.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::Path;
use std::time::Duration;

use gossip::invitation::Token;
use node_agent::store::{known_hosts, save_displaced_seeds};
use node_api::Status;
use node_api::client::{Client, block_on};
use node_features::certificates::grace::load_accepted;
use node_features::region::{address, displacement};
use node_state::config::{Config, DEFAULT_PATH, GOSSIP_PORT, seed};
use node_state::error::{Error, ErrorKind};
use node_state::text::allow_udp;

use super::choices::Choices;
use super::config_document::ConfigDocument;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// The value of `--via`.
pub struct Via {
    /// As `address:port` or `name:port`.
    seed: String,
    pub addresses: Vec<SocketAddr>,
}

impl Via {
    /// Reads an address or a name. `port` applies unless the text has one.
    pub fn read(text: &str, port: Option<u16>) -> Result<Via, Error> {
        let hint = "give the public address or name of a host in the region, such as 203.0.113.1 or vps.example.com:7946";
        let seed = seed(text.trim(), port.unwrap_or(GOSSIP_PORT));
        let is_no_host = |at: SocketAddr| at.ip().is_unspecified() || at.ip().is_multicast();
        let seed = seed.filter(|seed| !seed.parse().is_ok_and(is_no_host)).ok_or_else(|| {
            Error::invalid(format!("--via is {text:?}, which is not an address or a name of a host"))
                .hint(hint)
        })?;
        let addresses = seed
            .to_socket_addrs()
            .map_err(|error| Error::unavailable(format!("cannot resolve {seed}: {error}")).hint(hint))?;
        Ok(Via { addresses: addresses.collect(), seed })
    }

    /// Reads the `--via` of a host that has joined earlier. The region's port applies unless the text has one.
    pub fn for_host(text: &str, config: &Config) -> Result<Via, Error> {
        let port = config.gossip.seeds.first().and_then(|seed| seed.rsplit(':').next()?.parse().ok());
        Via::read(text, port)
    }

    /// The addresses and the name, for `gossip.seeds`.
    pub fn seeds(&self) -> Vec<String> {
        self.addresses.iter().map(ToString::to_string).chain(self.name()).collect()
    }

    /// The name in a token, if it resolves soon. The token's addresses may work without it.
    pub fn in_token(token: &Token) -> Option<Via> {
        let (name, (found, result)) = (token.relay().name.clone()?, std::sync::mpsc::channel());
        std::thread::spawn(move || _ = found.send(Via::read(&name, None)));
        result.recv_timeout(LOOKUP_TIMEOUT).ok()?.ok()
    }

    /// The seed, if it is a name. A name outlasts a change of the address.
    pub fn name(&self) -> Option<String> {
        self.seed.parse::<SocketAddr>().is_err().then(|| self.seed.clone())
    }
}

/// Applies `--via` and `--public` to a host that has joined earlier. Returns whether its displacement has changed.
///
/// # Errors
/// This host is in no region with others, or none of them answers at `--via`.
pub fn relocate(args: &Choices, config: &Config, settings: &mut ConfigDocument) -> Result<bool, Error> {
    let seeds = match args.via.as_ref().map(|via| Via::for_host(via, config)).transpose()? {
        Some(via) if config.is_remote() => {
            return settings.set("gossip.seeds", toml_edit::Array::from_iter(via.seeds())).map(|()| false);
        }
        Some(via) if add_seed(&via, settings)? => Vec::new(),
        Some(via) => match seeds_from_here(&via, &settings.check(&address::find)?) {
            // A script may repeat the command with which the host has joined. The report says if it is cut off.
            Err(_) if args.token.is_some() => return Ok(false),
            seeds => seeds?,
        },
        // The agent finds out if the host is still displaced.
        None if args.public.is_some() && settings.has_changed() => Vec::new(),
        None => return Ok(false),
    };
    save_displaced_seeds(&config.state_dir, &seeds)
        .map_err(|error| Error::failed(format!("cannot write to {}: {error}", config.state_dir.display())))
}

/// Makes `via` the first seed, if it is new to this host, and the two reach each other at their own addresses. Returns
/// whether it has.
fn add_seed(via: &Via, settings: &mut ConfigDocument) -> Result<bool, Error> {
    let present = settings.check(&address::find)?;
    let known = known_hosts(&present.state_dir).unwrap_or_default();
    if present.gossip.seeds.contains(&via.seed)
        || known.iter().any(|host| via.addresses.contains(&host.address))
    {
        return Ok(false);
    }

    let Ok(identity) = load_accepted(&present) else { return Ok(false) };
    let is_ready = Client::new(present.socket()).get::<Status>("/v1/status").is_ok_and(|status| status.ready);

    let mut seeds = via.seeds();
    seeds.extend(present.gossip.seeds.iter().filter(|seed| !via.seeds().contains(seed)).cloned());
    let seeds = toml_edit::Array::from_iter(seeds);

    // The host's address follows from the route to its first seed.
    let mut trial = ConfigDocument::parse(Path::new(DEFAULT_PATH), Some(settings.text()))?;
    trial.remove("gossip.seeds");
    trial.set("gossip.seeds", seeds.clone())?;
    let config = trial.check(&address::find)?;

    // A host that works keeps its address, and the seeds of its operator.
    if is_ready
        && (config.underlay.address != present.underlay.address || settings.is_operators("gossip.seeds"))
    {
        return Ok(false);
    }

    let asked = BTreeMap::from([(via.seed.clone(), None)]);
    if block_on(displacement::needed_seeds(&config, &identity, asked))? != Some(Vec::new()) {
        return Ok(false);
    }
    // Without the seed, the host stays cut off, which is what this exit code says.
    settings.set("gossip.seeds", seeds).map_err(|error| Error { kind: ErrorKind::Unavailable, ..error })?;
    Ok(true)
}

/// The seeds that a host needs if it reaches its region at `via`.
fn seeds_from_here(via: &Via, config: &Config) -> Result<Vec<String>, Error> {
    let known = known_hosts(&config.state_dir).unwrap_or_default();
    if known.is_empty() && config.other_seeds().is_empty() {
        return Err(Error::invalid("--via needs a token, because this host knows no other host").hint(
            "run `warren invite` on a host in the region, and add --via to the command that it prints",
        ));
    }
    if !displacement::is_possible(config) {
        return Err(Error::invalid("this host cannot become a remote host")
            .hint(format!("remove `gossip.advertise` and `underlay.links` from {DEFAULT_PATH}")));
    }
    let tcp_port =
        config.gossip.seed_tcp_port.or_else(|| known.iter().find_map(|host| host.host_record()?.tcp_port));
    let asked =
        config.other_seeds().into_iter().map(|seed| (seed, None)).chain([(via.seed.clone(), tcp_port)]);
    block_on(displacement::needed_seeds(config, &load_accepted(config)?, asked.collect()))?.ok_or_else(|| {
        Error::unavailable(format!("no host of region {} answers at {}", config.region, via.seed))
            .hint(format!("give the address of a host that is not remote, and {}", allow_udp(tcp_port)))
    })
}
