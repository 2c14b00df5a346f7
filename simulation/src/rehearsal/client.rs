//! The calls of one container to one app. A call resolves the app's name, and connects to the first address.

use std::net::Ipv4Addr;
use std::time::Duration;

use gossip::id::MemberId;
use netplumb::tables::{Installed, STABLE_RANGE};
use node::dns::SILENCE_MAX;
use rand::seq::SliceRandom as _;

use super::connection::Connection;
use super::outcome::{Call, Cause};
use super::plan::{Cache, Downtime, Plan};
use super::replica::{Container, Replica};
use crate::cluster::name_servers::AddressQuery;
use crate::cluster::underlay::{Endpoint, PacketDrop, Underlay};
use crate::cluster::{Cluster, HostState};

/// The pause before an unanswered SYN is repeated.
const SYN_RETRY: Duration = Duration::from_secs(1);

/// All that decides about a call.
pub struct Moment<'r> {
    pub plan: &'r Plan,
    pub cluster: &'r Cluster,
    pub underlay: &'r Underlay,
    pub replicas: &'r [Replica],
    pub now: Duration,
}

pub struct Client {
    replica: usize,
    app: usize,
    query: AddressQuery,
    /// The member of the replica's current container. Calls and the cache end with it.
    member: Option<MemberId>,
    cached: Option<CachedAddress>,
    next_call: Duration,
    open: Vec<OpenCall>,
}

#[derive(Clone, Copy)]
struct CachedAddress {
    address: Ipv4Addr,
    until: Duration,
}

struct OpenCall {
    began: Duration,
    address: Option<Ipv4Addr>,
    next_attempt: Duration,
    /// None until a SYN is answered.
    connection: Option<Connection>,
    /// What it is waiting for.
    obstacle: Option<Cause>,
}

enum Setback {
    /// No answer comes, and the client tries again.
    Silence(Cause),
    Refusal(Cause),
}

impl Client {
    pub fn new(plan: &Plan, replica: usize, app: usize) -> anyhow::Result<Client> {
        let query = AddressQuery::new(&plan.apps[app].name)?;
        Ok(Client {
            replica,
            app,
            query,
            member: None,
            cached: None,
            next_call: Duration::ZERO,
            open: Vec::new(),
        })
    }

    /// Makes it a client that has run for long, and whose cache expires at some point of the TTL.
    pub fn warm_up(&mut self, moment: &Moment<'_>) {
        let Some(container) = self.follow_container(moment) else { return };
        if self.resolve(moment, container).is_ok()
            && let Some(cached) = self.cached.as_mut().filter(|cached| cached.until != Duration::MAX)
        {
            cached.until = cached.until.mul_f64(rand::random());
        }
    }

    pub fn is_waiting(&self) -> bool {
        !self.open.is_empty()
    }

    /// Begins the calls that are due, and adds those that end to `ended`.
    pub fn advance(&mut self, moment: &Moment<'_>, ended: &mut Vec<Call>) {
        let Some(container) = self.follow_container(moment) else { return };
        let Moment { plan, now, .. } = *moment;
        let replica = &moment.replicas[self.replica];
        let own = &plan.apps[replica.app];

        while self.next_call <= now && now < plan.duration {
            self.open.push(OpenCall {
                began: now,
                address: None,
                next_attempt: now,
                connection: None,
                obstacle: None,
            });
            self.next_call += own.every;
        }

        for mut call in std::mem::take(&mut self.open) {
            let Some(has_failed) = self.go_on(moment, container, &mut call, own.timeout) else {
                self.open.push(call);
                continue;
            };
            ended.push(Call {
                caller: replica.app,
                host: replica.host,
                app: self.app,
                began: call.began,
                took: now - call.began,
                has_failed,
                obstacle: call.obstacle.or((now > call.began).then_some(Cause::Delay)),
            });
        }
    }

    /// The container, if it makes calls.
    fn follow_container<'r>(&mut self, moment: &Moment<'r>) -> Option<&'r Container> {
        let replica = &moment.replicas[self.replica];
        let container = replica.container().filter(|container| container.is_listening);
        let member = container.map(|container| &container.entry.member);
        if member != self.member.as_ref() {
            self.member = member.cloned();
            self.cached = None;
            self.open.clear();
            self.next_call = moment.now + moment.plan.apps[replica.app].every.mul_f64(rand::random());
        }
        container
    }

    /// Whether the call has failed. None while it is open.
    fn go_on(
        &mut self,
        moment: &Moment<'_>,
        from: &Container,
        call: &mut OpenCall,
        timeout: Duration,
    ) -> Option<bool> {
        if moment.now >= call.began + timeout {
            return Some(true);
        }
        if moment.now < call.next_attempt {
            return None;
        }

        match self.attempt(moment, from, call) {
            Ok(is_answered) => is_answered.then_some(false),
            Err(Setback::Refusal(cause)) => {
                call.obstacle = Some(cause);
                Some(true)
            }
            Err(Setback::Silence(cause)) => {
                // A call is listed under its start, so it keeps the first cause after its lookup.
                call.obstacle = call.obstacle.filter(|first| *first != Cause::NoNameServer).or(Some(cause));
                None
            }
        }
    }

    /// Sends what is due, and returns whether the response has arrived.
    fn attempt(
        &mut self,
        moment: &Moment<'_>,
        from: &Container,
        call: &mut OpenCall,
    ) -> Result<bool, Setback> {
        let has_waited = call.connection.is_some();
        let connection = match call.connection.take() {
            Some(connection) => connection,
            None => self.dial(moment, from, call)?,
        };
        let connection = call.connection.insert(connection);
        call.next_attempt = moment.now;

        while connection.due <= moment.now {
            if connection.has_sent_all() {
                return Ok(true);
            }

            // The path or the server may have gone meanwhile.
            if has_waited
                && let Err(setback) = trace(moment, &self.endpoint(moment, from)?, connection.address)
            {
                connection.back_off(moment.underlay);
                return Err(setback);
            }
            if !connection.send(moment.underlay) {
                return Err(Setback::Silence(Cause::Loss));
            }
        }
        Ok(false)
    }

    fn dial(
        &mut self,
        moment: &Moment<'_>,
        from: &Container,
        call: &mut OpenCall,
    ) -> Result<Connection, Setback> {
        let address = match call.address {
            Some(address) => address,
            None => *call.address.insert(self.resolve(moment, from)?),
        };
        call.next_attempt = moment.now + SYN_RETRY;

        let endpoint = self.endpoint(moment, from)?;
        if STABLE_RANGE.contains(&address) {
            self.connect_balanced(moment, &endpoint, address)
        } else {
            self.connect(moment, &endpoint, address)
        }
    }

    fn endpoint(&self, moment: &Moment<'_>, from: &Container) -> Result<Endpoint, Setback> {
        let host = moment.replicas[self.replica].host;
        moment.underlay.endpoint(host, from.entry.member.as_str()).ok_or(Setback::Refusal(Cause::NoTunnel))
    }

    /// A query waits in its socket until the agent or the engine reads it.
    fn resolve(&mut self, moment: &Moment<'_>, from: &Container) -> Result<Ipv4Addr, Setback> {
        if let Some(cached) = self.cached.filter(|cached| moment.now < cached.until) {
            return Ok(cached.address);
        }

        let replica = &moment.replicas[self.replica];
        let host = &moment.cluster.hosts[replica.host];
        let servers = &host.name_servers;
        let netns = &from.entry.netns;
        let reply = match host.state {
            HostState::Running(_) | HostState::Stopped(_) => {
                servers.ask(netns, &self.query).or_else(|| servers.ask_engine(netns, &self.query))
            }
            HostState::Paused(since) if since.elapsed() < SILENCE_MAX => None,
            _ => servers.ask_engine(netns, &self.query),
        };
        let reply = reply.ok_or(Setback::Silence(Cause::NoNameServer))?;
        let address = *reply.addresses.first().ok_or(Setback::Refusal(Cause::NoName))?;

        self.cached = match moment.plan.apps[replica.app].cache {
            Cache::None => None,
            Cache::Ttl => Some(CachedAddress { address, until: moment.now + reply.ttl }),
            Cache::Forever => Some(CachedAddress { address, until: Duration::MAX }),
        };
        Ok(address)
    }

    /// Each SYN goes to a random destination. After a refusal, the balancer tries one other at once.
    fn connect_balanced(
        &self,
        moment: &Moment<'_>,
        from: &Endpoint,
        stable: Ipv4Addr,
    ) -> Result<Connection, Setback> {
        let Some(Installed::Known(balancer)) =
            from.container().and_then(|container| container.balancer.as_ref())
        else {
            return Err(Setback::Refusal(Cause::NoDestination));
        };
        let mut destinations = match balancer.destinations.get(&stable) {
            Some(destinations) => destinations.clone(),
            None if balancer.may_be_incomplete => Vec::new(),
            None => return Err(Setback::Refusal(Cause::NoDestination)),
        };
        destinations.shuffle(&mut rand::rng());

        let mut setback = Setback::Silence(Cause::NoDestination);
        for destination in destinations.iter().take(2) {
            setback = match self.connect(moment, from, destination.address) {
                Err(Setback::Refusal(Cause::NotListening)) if destination.is_young => {
                    Setback::Silence(Cause::NotListening)
                }
                Err(refusal @ Setback::Refusal(Cause::NotListening)) => refusal,
                result => return result,
            };
        }
        Err(setback)
    }

    fn connect(
        &self,
        moment: &Moment<'_>,
        from: &Endpoint,
        address: Ipv4Addr,
    ) -> Result<Connection, Setback> {
        let to = trace(moment, from, address)?;
        if moment.underlay.loses_exchange(from.host, to.host) {
            return Err(Setback::Silence(Cause::Loss));
        }

        self.check_server(moment, &to)?;
        Ok(Connection::new(moment.underlay, from.host, to.host, address, moment.now))
    }

    fn check_server(&self, moment: &Moment<'_>, to: &Endpoint) -> Result<(), Setback> {
        for replica in moment.replicas.iter().filter(|replica| replica.host == to.host) {
            let Some(server) = replica.container().filter(|of| of.entry.member.as_str() == to.member) else {
                continue;
            };
            return match server {
                _ if replica.app != self.app => Err(Setback::Refusal(Cause::OtherApp)),
                Container { is_listening: false, .. } => Err(Setback::Refusal(Cause::NotListening)),
                Container { is_healthy: false, .. } => Err(Setback::Refusal(Cause::Unhealthy)),
                _ => Ok(()),
            };
        }
        Err(Setback::Refusal(Cause::NotListening))
    }
}

/// The container that answers at an address, unless chance loses a packet.
fn trace(moment: &Moment<'_>, from: &Endpoint, address: Ipv4Addr) -> Result<Endpoint, Setback> {
    moment.underlay.exchange(from, address).map_err(|drop| match drop {
        PacketDrop::Cut => Setback::Silence(Cause::Cut),
        PacketDrop::LinkDown => Setback::Silence(Cause::LinkDown),
        PacketDrop::NoReceiver => Setback::Silence(absence(moment, address)),
        PacketDrop::NoPeer => Setback::Refusal(absence(moment, address)),
    })
}

/// Why nobody answers at an address.
fn absence(moment: &Moment<'_>, address: Ipv4Addr) -> Cause {
    let Some(owner) = moment.replicas.iter().rfind(|replica| replica.addresses.contains(&address)) else {
        return Cause::NoTunnel;
    };
    if moment.plan.downtime(owner.host, moment.now) == Some(Downtime::PoweredOff) {
        Cause::HostOff
    } else if owner.container().is_none_or(|container| container.entry.address != address) {
        Cause::ContainerGone
    } else {
        Cause::NoTunnel
    }
}
