//! Plants faults in an agent's state, for the tests of the checks.

use node::agent::AgentState;
use tokio::sync::watch;

use super::{Cluster, observer};

impl Cluster {
    /// From now on, the checks see this agent with its current state, changed by `fault`. Calls take it for running while
    /// the result exists.
    pub(crate) async fn falsify(
        &mut self,
        host: usize,
        fault: impl FnOnce(&mut AgentState),
    ) -> watch::Sender<AgentState> {
        let host = &mut self.hosts[host];
        let mut state = host.agent_state().unwrap();
        fault(&mut state);
        let running = watch::Sender::new(state.clone());
        host.agent.as_mut().unwrap().state = running.subscribe();

        let (_, states) = watch::channel(state);
        let inherited = host.name_servers.inherited.clone();
        let observations = self.model.observations.clone();
        observer::observe(host.label(), states, inherited, self.trace.clone(), observations).await;
        running
    }
}
