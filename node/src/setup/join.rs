//! Joins a region by invitation.

use std::fs;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use gossip::invitation::{Admission, JoinRefused, JoinRoute, Remoteness, Token, request_certificate};
use gossip::quic::join::wait_for_caller;
use gossip::trust::authority::Authority;
use gossip::trust::certificate::all_from_pem_file;
use gossip::trust::key::SigningKey;
use gossip::{Identity, Limit};
use node_agent::store::{forget_region, gone};
use node_api::client::block_on;
use node_features::certificates;
use node_features::region::address;
use node_state::config::{Config, DEFAULT_VXLAN_PORT};
use node_state::error::{Error, ErrorCode};
use tokio::time::timeout;

use super::choices::{Choices, check_vxlan_port, has_operators_certificate};
use super::config_document::ConfigDocument;
use super::host_key;
use super::init::InitSystem;
use super::membership::Membership;
use super::pending::PendingStep;
use super::progress::Progress;
use super::routes::{self, Obstacle};
use super::via::Via;

/// Reads a token, from standard input if the text is `-`.
///
/// # Errors
/// The text is not a token, or was copied incompletely.
pub fn read_token(text: &str) -> Result<Token, Error> {
    let token = if text == "-" { gossip::text_file::read(std::io::stdin()) } else { Ok(text.to_owned()) };
    let token = token
        .map_err(|error| Error::invalid(format!("cannot read the token from standard input: {error}")))?;

    token.parse().map_err(|error: gossip::invitation::MalformedToken| {
        let refusal = Error::invalid(error.to_string());
        if Path::new(text).is_file() {
            return refusal.hint(
                "that is a file: restore a backup with `--restore FILE`, or read a token with `- <FILE`",
            );
        }
        refusal
    })
}

/// Gets a certificate for this host, unless it belongs to the token's region already and keeps its limit.
/// If this host is the only host of
/// another region, it leaves that region, because many users create such regions by first running `warren up` without a
/// token on every host. Returns whether the certificate is new.
///
/// # Errors
/// The token is refused, or this host's current region has other hosts or containers.
pub fn join(
    token: &Token,
    args: &Choices,
    config: &Config,
    settings: &mut ConfigDocument,
    progress: &mut Progress,
) -> Result<bool, Error> {
    if has_operators_certificate(settings) {
        let message = "/etc/warren/agent.toml names this host's certificate in the section [tls]";
        return Err(Error::conflict(message).hint("remove that section to join with a token"));
    }

    let cas = all_from_pem_file(&config.tls.ca).unwrap_or_default();
    let is_moving = !cas.is_empty() && !cas.iter().any(|ca| token.names(ca));
    let present = certificates::load(config).ok().filter(|_| !is_moving);
    if present.as_ref().is_some_and(|of| !token.changes(&of.limit))
        && certificates::load_valid(config).is_ok()
    {
        return Ok(false);
    }

    let old = Membership::read(config)?;
    if is_moving {
        check_unused(&old, config)?;
    }
    if config.underlay.address_key.is_some() {
        config.underlay.mtu_at(config.underlay.address)?;
    }

    let via = read_via(token, args)?;
    let admission = if args.wait {
        without_agent(&old, config, progress, |progress| {
            wait_for_call((token, present.as_ref()), config, Duration::from_secs(args.wait_s), progress)
        })?
    } else {
        let addresses = addresses_to_try(token, args, via.as_ref());
        let routes = addresses.into_iter().map(|to| (to, route_to(to, token, args, config, settings)));
        ask((token, present.as_ref()), config, routes.collect(), progress)?
    };

    // Only a remote host needs the name in the token again.
    let via = via.filter(|_| args.via.is_some() || admission.remote.is_some());
    adopt(&admission, via.as_ref(), args, config, settings)?;
    adopt_tcp_port(&admission, token, settings)?;
    // Only now is the region's port known. The host has not joined yet, and can repeat its request with the same token.
    check_vxlan_port(&settings.check(&address::find)?)?;

    if is_moving {
        leave_own_region(&admission, config, progress)?;
    }
    store_admission(&admission, config, settings)?;
    Ok(true)
}

/// Fails if this host's present region has other hosts, containers or guests.
fn check_unused(old: &Membership, config: &Config) -> Result<(), Error> {
    if old.members > 0 || old.other_hosts > 0 || !super::guests::names(config).is_empty() {
        let message = format!("this host belongs to another region, {}", config.region);
        return Err(Error::conflict(message).hint("leave it with `warren down`, and run this again"));
    }
    Ok(())
}

/// The value of `--via`, or else the relay's name in the token.
fn read_via(token: &Token, args: &Choices) -> Result<Option<Via>, Error> {
    match &args.via {
        Some(via) => Via::read(via, token.addresses().first().map(SocketAddr::port)).map(Some),
        None if args.wait => Ok(None),
        None => Ok(Via::in_token(token)),
    }
}

/// `--via` replaces the token's addresses, and the name in the token adds to them.
fn addresses_to_try(token: &Token, args: &Choices, via: Option<&Via>) -> Vec<SocketAddr> {
    let mut addresses = if args.via.is_some() { Vec::new() } else { token.addresses().to_vec() };
    for address in via.iter().flat_map(|via| &via.addresses) {
        if !addresses.contains(address) {
            addresses.push(*address);
        }
    }
    addresses
}

fn route_to(
    address: SocketAddr,
    token: &Token,
    args: &Choices,
    config: &Config,
    settings: &ConfigDocument,
) -> Result<JoinRoute, Obstacle> {
    let mut route = routes::route(address, config, settings.has("gossip.advertise"))?;
    // A limited host is always remote.
    if args.remote || token.changes(&Limit::default()) {
        route.remoteness = Remoteness::Always;
    }
    Ok(route)
}

fn adopt_tcp_port(admission: &Admission, token: &Token, settings: &mut ConfigDocument) -> Result<(), Error> {
    if let Some(port) = admission.remote.and(token.relay().tcp_port)
        && !settings.is_operators("gossip.seed_tcp_port")
    {
        settings.set("gossip.seed_tcp_port", i64::from(port))?;
    }
    Ok(())
}

/// Ends the region of which this is the only host, and deletes the key of its CA.
fn leave_own_region(admission: &Admission, config: &Config, progress: &mut Progress) -> Result<(), Error> {
    Membership::read(config)?.end(config, progress)?;

    let dir = &config.state_dir;
    for name in [certificates::CA_KEY, certificates::NEXT_CA_KEY, certificates::REUSED_CA_KEY] {
        let path = dir.join(name);
        if is_key_of_region(&path, admission) {
            continue;
        }
        gone(fs::remove_file(&path))
            .map_err(|error| Error::failed(format!("cannot remove {}: {error}", path.display())))?;
    }
    forget_region(dir).map_err(|error| Error::failed(format!("{}: {error}", dir.display())))
}

/// Such a key comes from a backup, and may be the last copy.
fn is_key_of_region(path: &Path, admission: &Admission) -> bool {
    let Ok(key) = SigningKey::from_pem_file(path) else { return false };
    admission.cas.iter().any(|ca| Authority::open(ca.clone(), key.clone()).is_ok())
}

fn store_admission(
    admission: &Admission,
    config: &Config,
    settings: &mut ConfigDocument,
) -> Result<(), Error> {
    PendingStep::first_network(&config.state_dir).end()?;
    // A later run takes a certificate as a sign that the settings are complete.
    settings.save()?;

    certificates::save(&config.tls.ca, &admission.cas)?;
    certificates::save(&config.tls.cert, &admission.chain)?;
    host_key::complete(&config.tls).map(drop)
}

/// Takes over the region's settings, except those that the operator has chosen.
fn adopt(
    admission: &Admission,
    via: Option<&Via>,
    args: &Choices,
    config: &Config,
    settings: &mut ConfigDocument,
) -> Result<(), Error> {
    settings.set("region", admission.region.as_str())?;
    if !settings.is_operators("gossip.seeds") {
        let seeds: toml_edit::Array =
            admission.seeds.iter().map(ToString::to_string).chain(via.and_then(Via::name)).collect();
        settings.set("gossip.seeds", seeds)?;
    }
    if admission.remote.is_some() {
        settings.set("gossip.remote", true)?;
    }
    let is_chosen = args.vxlan_port.is_some() || settings.is_operators("underlay.vxlan_port");
    let port = admission.vxlan_port.unwrap_or(DEFAULT_VXLAN_PORT);
    if !is_chosen && port != config.underlay.vxlan_port {
        settings.set("underlay.vxlan_port", i64::from(port))?;
    }
    // `--port` has chosen a wildcard before the region's address family was known.
    let listen = config.gossip.listen;
    if listen.ip().is_unspecified()
        && admission
            .remote
            .map(|route| route.to)
            .or(admission.seeds.first().copied())
            .is_some_and(|to| to.is_ipv6())
    {
        settings
            .set("gossip.listen", SocketAddr::from((Ipv6Addr::UNSPECIFIED, listen.port())).to_string())?;
    }
    Ok(())
}

/// Stops a running agent, which has the port that `join` needs. If that fails, systemd starts the agent again.
fn without_agent(
    old: &Membership,
    config: &Config,
    progress: &mut Progress,
    join: impl FnOnce(&mut Progress) -> Result<Admission, Error>,
) -> Result<Admission, Error> {
    let init = InitSystem::of_service();
    if old.agent_pid().is_none() || init == InitSystem::Other {
        return join(progress);
    }
    old.stop(config, progress)?;
    join(progress).or_else(|error| init.start(config, progress).and(Err(error)))
}

/// Waits for the inviting host's packets, and answers through the NAT that they have opened.
fn wait_for_call(
    (token, present): (&Token, Option<&Identity>),
    config: &Config,
    patience: Duration,
    progress: &mut Progress,
) -> Result<Admission, Error> {
    let (port, issuer) = (config.gossip.listen.port(), token.issuer());
    let hint = format!(
        "`warren invite --to` on {issuer} needs this host's public address, and UDP {port} must be open here"
    );
    let caller = block_on(async {
        let mut caller = pin!(wait_for_caller(port));
        while progress.elapsed() < patience {
            match timeout(Duration::from_millis(100), &mut caller).await {
                Ok(caller) => {
                    return caller.map_err(|error| {
                        Error::failed(format!("cannot listen on UDP {port}: {error}"))
                            .hint("stop the agent first")
                    });
                }
                Err(_) => progress.waits_for(&format!("waiting for a call: {hint}")),
            }
        }
        Err(Error::unavailable(format!("{issuer} has not called"))
            .hint(hint.clone())
            .with_code(ErrorCode::NoWay))
    })??;
    let any = if caller.is_ipv6() { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    let route = JoinRoute {
        to: caller,
        from: SocketAddr::new(any, port),
        advertise: config.gossip.advertise,
        refuses_nat: false,
        remoteness: Remoteness::Called,
    };
    ask((token, present), config, vec![(caller, Ok(route))], progress)
}

fn ask(
    (token, present): (&Token, Option<&Identity>),
    config: &Config,
    routes: Vec<(SocketAddr, Result<JoinRoute, Obstacle>)>,
    progress: &mut Progress,
) -> Result<Admission, Error> {
    let (mut open, mut obstacles) = (Vec::new(), Vec::new());
    for (to, route) in routes {
        match route {
            Ok(route) => open.push(route),
            Err(obstacle) => obstacles.push((to, obstacle)),
        }
    }
    if open.is_empty() {
        return Err(routes::unreachable(token, &obstacles));
    }
    let host = host_key::prepare(token, present, config)?;
    let test = |route: &JoinRoute| {
        let route = *route;
        std::thread::spawn(move || (route.to, routes::obstacle(&route)))
    };
    // A test would take the port of a host that was called.
    let tests: Vec<_> = open.iter().filter(|route| route.from.port() == 0).map(test).collect();
    let answer = block_on(async {
        let mut answer = pin!(request_certificate(token, &host, &open));
        loop {
            match timeout(Duration::from_millis(100), &mut answer).await {
                Ok(answer) => return answer,
                Err(_) => progress.waits_for(&format!("waiting for a certificate from {}", token.issuer())),
            }
        }
    })?;
    answer.map_err(|refused| match refused {
        JoinRefused::Unreachable { .. } if open[0].remoteness == Remoteness::Called => {
            Error::unavailable(refused.to_string()).hint("run this again").with_code(ErrorCode::NoWay)
        }
        JoinRefused::Unreachable { .. } => {
            let tested = tests.into_iter().filter_map(|test| test.join().ok());
            routes::unreachable(token, &tested.chain(obstacles).collect::<Vec<_>>())
        }
        JoinRefused::OtherRegion { .. } => Error::failed(refused.to_string()).with_code(ErrorCode::NoWay),
        JoinRefused::IssuerUnreachable { .. } => Error::unavailable(refused.to_string()),
        JoinRefused::Nat { seen, .. } => Error::unavailable(refused.to_string()).hint(format!(
            "if {seen} is mapped to this host alone (1:1 NAT), use `--public {seen}`; otherwise leave out --public. \
             The token is still valid"
        )),
        JoinRefused::NameTaken { .. } | JoinRefused::IssuersName { .. } => {
            Error::conflict(refused.to_string()).hint("or add `--replace HOST` to `warren hosts add` or `warren invite`; or choose another name with --host")
        }
        JoinRefused::AddressTaken { .. } | JoinRefused::LimitedIssuer { .. } | JoinRefused::OtherLimit { .. } => Error::conflict(refused.to_string()),
        _ => Error::failed(refused.to_string()),
    })
}
