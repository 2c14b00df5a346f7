//! `warren up --via`: where a host reaches its region from outside.

use std::net::{SocketAddr, ToSocketAddrs as _};
use std::time::Duration;

use gossip::invitation::Token;

use super::choices::Choices;
use super::config_document::ConfigDocument;
use crate::config::{Config, GOSSIP_PORT, seed};
use crate::error::Error;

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

/// Gives a host that has joined earlier a new address of its relay.
///
/// # Errors
/// `--via` is set, but the host is not a remote host.
pub fn change_seed(args: &Choices, config: &Config, settings: &mut ConfigDocument) -> Result<(), Error> {
    let Some(via) = &args.via else { return Ok(()) };
    if !config.is_remote() {
        return Err(Error::invalid("--via needs a token, because this host is not a remote host").hint(
            "run `warren invite` on a host in the region, and add --via to the command that it prints",
        ));
    }
    let via =
        Via::read(via, config.gossip.seeds.first().and_then(|seed| seed.rsplit(':').next()?.parse().ok()))?;
    settings.set(
        "gossip.seeds",
        via.addresses.iter().map(ToString::to_string).chain(via.name()).collect::<toml_edit::Array>(),
    )
}
