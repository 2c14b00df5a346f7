//! `warren up --via`: where a host reaches its region from outside.

use std::net::{SocketAddr, ToSocketAddrs as _};
use std::time::Duration;

use gossip::invitation::Token;
use node_agent::store::{known_hosts, save_displaced_seeds};
use node_api::client::block_on;
use node_features::certificates;
use node_features::region::{address, displacement};
use node_state::config::{Config, DEFAULT_PATH, GOSSIP_PORT, seed};
use node_state::error::Error;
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
    let port = config.gossip.seeds.first().and_then(|seed| seed.rsplit(':').next()?.parse().ok());
    let seeds = match args.via.as_ref().map(|via| Via::read(via, port)).transpose()? {
        Some(via) if config.is_remote() => {
            let seeds = via.addresses.iter().map(ToString::to_string).chain(via.name());
            return settings.set("gossip.seeds", seeds.collect::<toml_edit::Array>()).map(|()| false);
        }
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
    block_on(displacement::needed_seeds(config, &certificates::load_valid(config)?, asked.collect()))?
        .ok_or_else(|| {
            Error::unavailable(format!("no host of region {} answers at {}", config.region, via.seed))
                .hint(format!("give the address of a host that is not remote, and {}", allow_udp(tcp_port)))
        })
}
