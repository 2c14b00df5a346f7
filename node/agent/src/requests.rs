//! Requests between agents, and the registry in which features answer them and run their timers.

use std::collections::BTreeMap;
use std::marker::PhantomData;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use gossip::id::HostId;
use gossip::pause::pausable;
use gossip::{Limit, NodeRequest};
use node_state::host::allocation::{AllocationRequest, AllocationResponse};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use super::findings::Findings;

/// A request from one agent to another.
pub trait HostRequest: Serialize + DeserializeOwned + Send + 'static {
    /// The keys under which the request is nested in JSON. A unit struct is only its name: `{"diagnose":"clock"}`.
    const NAME: &'static [&'static str];
    /// What the other host answers.
    type Response: Serialize + DeserializeOwned;

    /// Whether a limited host may send it. By default, it may not.
    fn is_within(&self, _: &Limit) -> bool {
        false
    }
}

impl HostRequest for AllocationRequest {
    const NAME: &'static [&'static str] = &["allocate"];
    type Response = AllocationResponse;

    fn is_within(&self, limit: &Limit) -> bool {
        self.resource().is_within(limit)
    }
}

/// The way back to the host that has sent a request. Dropping it tells that host that there is no response.
pub struct Responder<T>(oneshot::Sender<Vec<u8>>, PhantomData<fn(T)>);

impl<T: Serialize> Responder<T> {
    /// Sends its response into this channel.
    pub fn new(reply: oneshot::Sender<Vec<u8>>) -> Responder<T> {
        Responder(reply, PhantomData)
    }

    /// Returns whether the other host was still waiting.
    pub fn send(self, response: &T) -> bool {
        serde_json::to_vec(response).is_ok_and(|body| self.0.send(body).is_ok())
    }
}

type Handler = Box<dyn Fn(NodeRequest, Value) -> serde_json::Result<BoxFuture<'static, ()>> + Send>;

/// The tasks of all features, their answers to other hosts, and their findings.
pub struct Registry {
    tasks: JoinSet<()>,
    handlers: BTreeMap<Vec<String>, Handler>,
    /// Where features add the sources of their findings.
    pub findings: Findings,
    /// Takes the source of requests once this host has joined.
    pub joined: mpsc::Sender<mpsc::Receiver<NodeRequest>>,
    requests: mpsc::Receiver<mpsc::Receiver<NodeRequest>>,
}

impl Default for Registry {
    fn default() -> Registry {
        let (joined, requests) = mpsc::channel(1);
        Registry {
            tasks: JoinSet::new(),
            handlers: BTreeMap::new(),
            findings: Findings::default(),
            joined,
            requests,
        }
    }
}

impl Registry {
    /// Runs a task until the agent stops. Its result is ignored, so that it can end with `?` when the agent stops.
    pub fn spawn(&mut self, task: impl Future<Output: Send> + Send + 'static) {
        // Without the box, each task would get its own copy of tokio's machinery.
        self.tasks.spawn(pausable(task.map(drop).boxed()));
    }

    /// Answers the requests of one type, each in a task of its own. `None` means that there is no response.
    pub fn answer<R: HostRequest, C: Clone + Send + 'static, F>(
        &mut self,
        context: &C,
        answer: impl Fn(C, HostId, R) -> F + Send + 'static,
    ) where
        F: Future<Output = Option<R::Response>> + Send + 'static,
    {
        let context = context.clone();
        self.handle(move |(from, _), request, responder| {
            answer(context.clone(), from, request)
                .map(|response| response.map(|response| responder.send(&response)))
        });
    }

    /// Like [`answer`](Self::answer), for a handler that has to know the sender's limit, or whether its response was still
    /// awaited.
    pub fn handle<R: HostRequest, F: Future + Send + 'static>(
        &mut self,
        handle: impl Fn((HostId, Limit), R, Responder<R::Response>) -> F + Send + 'static,
    ) {
        let handler: Handler = Box::new(move |NodeRequest { from, limit, reply, .. }, content| {
            let request: R = serde_json::from_value(content)?;
            if limit.is_set() && !request.is_within(&limit) {
                return Err(serde::de::Error::custom("it exceeds the sender's limit"));
            }
            Ok(handle((from, limit), request, Responder::new(reply)).map(drop).boxed())
        });
        let name = R::NAME.iter().map(|key| (*key).to_owned()).collect();
        assert!(self.handlers.insert(name, handler).is_none(), "two requests are named {:?}", R::NAME);
    }

    /// Starts answering requests. Returns all tasks.
    pub fn start(self) -> JoinSet<()> {
        let Registry { mut tasks, handlers, mut requests, .. } = self;
        tasks.spawn(async move {
            let Some(mut requests) = requests.recv().await else { return };
            let mut answering = JoinSet::new();
            loop {
                tokio::select! {
                    Some(request) = requests.recv() => answering.extend(dispatch(&handlers, request)),
                    Some(_) = answering.join_next() => {}
                    else => return,
                }
            }
        });
        tasks
    }
}

pub(super) fn encode<R: HostRequest>(request: &R) -> serde_json::Result<Vec<u8>> {
    let nest = |inner: Value, key: &&str| if inner.is_null() { json!(key) } else { json!({ *key: inner }) };
    serde_json::to_vec(&R::NAME.iter().rev().fold(serde_json::to_value(request)?, nest))
}

/// Finds the handler of a request. A newer agent may send requests that have none.
fn dispatch(
    handlers: &BTreeMap<Vec<String>, Handler>,
    request: NodeRequest,
) -> Option<BoxFuture<'static, ()>> {
    let (from, mut name) = (request.from.clone(), Vec::new());
    let mut content: Value = serde_json::from_slice(&request.body).unwrap_or_default();
    while !handlers.contains_key(&name) {
        let (key, inner) = match content {
            Value::String(key) => (key, Value::Null),
            Value::Object(object) if object.len() == 1 => object.into_iter().next()?,
            _ => {
                tracing::debug!(%from, "unknown request");
                return None;
            }
        };
        name.push(key);
        content = inner;
    }
    handlers[&name](request, content)
        .inspect_err(|error| tracing::debug!(%from, "invalid request: {error}"))
        .ok()
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Serialize, Deserialize)]
    struct Clock;

    impl HostRequest for Clock {
        const NAME: &'static [&'static str] = &["diagnose", "clock"];
        type Response = u8;
    }

    #[derive(Serialize, Deserialize)]
    struct Double(u8);

    impl HostRequest for Double {
        const NAME: &'static [&'static str] = &["double"];
        type Response = u8;
    }

    #[tokio::test]
    async fn requests_keep_their_wire_format_and_only_valid_ones_are_answered() {
        assert_eq!(encode(&Clock).unwrap(), br#"{"diagnose":"clock"}"#);
        assert_eq!(encode(&Double(4)).unwrap(), br#"{"double":4}"#);
        let mut registry = Registry::default();
        registry.answer(&7, async |now: u8, _, Clock| Some(now));
        registry.answer(&(), async |(), _, Double(number)| number.checked_mul(2));
        let (requests, received) = mpsc::channel(1);
        registry.joined.send(received).await.unwrap();
        let _tasks = registry.start();
        for (body, expected) in [
            (r#"{"diagnose":"clock"}"#, Some("7")),
            (r#"{"double":4}"#, Some("8")),
            (r#"{"double":200}"#, None),
            (r#"{"double":"four"}"#, None),
            (r#"{"diagnose":"newer"}"#, None),
            (r#"{"double":4,"more":1}"#, None),
            ("not JSON", None),
        ] {
            let (reply, response) = oneshot::channel();
            requests
                .send(NodeRequest {
                    from: "a".parse().unwrap(),
                    limit: Limit::default(),
                    body: body.into(),
                    reply,
                })
                .await
                .unwrap();
            assert_eq!(response.await.ok(), expected.map(Vec::from), "{body}");
        }
    }
}
