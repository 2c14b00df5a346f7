//! The plugin with the key `orchestrator`, as the agent configures it for Nomad and Kubernetes.

use std::fs;
use std::path::{Path, PathBuf};

use gossip::id::{IdOrName, NetworkId};
use node_api::client::{block_on, container_path, member_path};
use node_features::members::attach::AttachOptions;
use node_state::config::Nomad;
use node_state::error::Error;
use node_state::host::model::PlacementId;
use node_state::text::placement_names::alias;
use serde_json::{Value, json};

use super::input::{Orchestrator, OrchestratorKeys};
use super::{BAD_CONFIG, BAD_ENVIRONMENT, CniError, Invocation, MemberOptions, names};
use crate::orchestrators::kubernetes::{self, pod};
use crate::orchestrators::nomad::outside::OutsideLink;
use crate::orchestrators::sandbox;

impl Invocation {
    /// Answers ADD, DEL and CHECK. The other commands concern all containers of the host, so they must not depend on the agent.
    pub(super) fn answer_for(
        &self,
        orchestrator: Orchestrator,
        command: &str,
    ) -> Result<Option<Value>, CniError> {
        let networks = || match orchestrator {
            Orchestrator::Nomad => self.network().map(|network| vec![network]),
            Orchestrator::Kubernetes => Ok(self
                .pod_networks()
                .iter()
                .filter_map(|name| name.parse().ok())
                .collect::<Vec<IdOrName<NetworkId>>>()),
        };
        let id = self.variable("CNI_CONTAINERID");
        match (command, orchestrator) {
            ("ADD", Orchestrator::Nomad) => return self.add_allocation().map(Some),
            ("ADD", Orchestrator::Kubernetes) => return self.add_pod().map(Some),
            ("DEL", _) => {
                let id = id?;
                let name = self.pod().map_or(id.to_owned(), |(namespace, pod)| format!("{namespace}/{pod}"));
                let left = networks()?.iter().try_for_each(|network| {
                    self.detach(network, id, &container_path(network, &name, id, None))
                });
                // The member ends with its namespace anyway, and an error would keep the pod from ending.
                left.unwrap_or_else(|error| super::warn(&error.message));
                if orchestrator == Orchestrator::Nomad {
                    self.outside()?.remove().map_err(failed)?;
                }
            }
            ("CHECK", _) => {
                let id = id?;
                networks()?.iter().try_for_each(|network| self.check(&member_path(network, id)))?;
            }
            _ => {}
        }
        Ok(None)
    }

    fn keys(&self) -> Result<OrchestratorKeys, CniError> {
        serde_json::from_value(json!(self.config.others))
            .map_err(|e| CniError::new(BAD_CONFIG, format!("invalid configuration: {e}")))
    }

    fn argument(&self, key: &str) -> Result<String, CniError> {
        let needs = if key.starts_with("NOMAD") { "Nomad 1.9.4 or newer" } else { "a pod" };
        self.arguments().remove(key).ok_or_else(|| {
            CniError::new(BAD_ENVIRONMENT, format!("CNI_ARGS has no {key}: this configuration needs {needs}"))
        })
    }

    fn outside(&self) -> Result<OutsideLink<'_>, CniError> {
        Ok(OutsideLink {
            id: self.variable("CNI_CONTAINERID")?,
            netns: self
                .variable("CNI_NETNS")
                .ok()
                .filter(|path| Path::new(path).exists())
                .unwrap_or_default(),
            subnet: self.keys()?.subnet.unwrap_or(Nomad::default().subnet),
            ports: &self.config.runtime_config.ports,
        })
    }

    fn add_allocation(&self) -> Result<Value, CniError> {
        let (id, namespace, network) =
            (self.variable("CNI_CONTAINERID")?, self.argument("NOMAD_NAMESPACE")?, self.network()?);
        let mut options = self.options_of(Some(names::parent_job(&self.argument("NOMAD_JOB_ID")?)))?;
        options.app = IdOrName::Name(names::in_namespace(
            &options.app,
            Some(&*namespace).filter(|name| *name != "default"),
        )?);
        let request = AttachOptions {
            container_id: Some(id.to_owned()),
            placement: Some(PlacementId::Allocation(id.to_owned())),
            aliases: alias(id).into_iter().collect(),
            // The network's own prefix may be that of the other interface.
            ifname: self.config.ifname.clone().or(Some("wg0".to_owned())),
            ..self.request(&options)?
        };
        let attached = self.attach(&network, id, &options, request)?;
        self.outside()?.add(attached.address).map_err(failed)?;
        Ok(self.result(&attached))
    }

    fn pod(&self) -> Result<(String, String), CniError> {
        Ok((self.argument("K8S_POD_NAMESPACE")?, self.argument("K8S_POD_NAME")?))
    }

    fn pod_networks(&self) -> Vec<String> {
        pod::networks(&self.config.runtime_config.annotations)
    }

    /// The result is that of the cluster's own network, so nothing changes for Kubernetes.
    fn add_pod(&self) -> Result<Value, CniError> {
        let result =
            self.config.prev_result.clone().unwrap_or(json!({ "cniVersion": self.config.cni_version }));
        if self.pod_networks().is_empty() {
            return Ok(result);
        }
        let (id, (namespace, pod_name)) = (self.variable("CNI_CONTAINERID")?, self.pod()?);
        let keys = self.keys()?;
        let granted = |network: &String| {
            pod::grant(&keys.networks, network, &namespace).ok_or_else(|| {
                let allowed = keys.networks.iter().filter(|of| of.namespaces.contains(&namespace));
                let allowed = Vec::from_iter(allowed.map(|of| of.network.as_str())).join(", ");
                let allowed = if allowed.is_empty() { String::new() } else { format!(", only {allowed}") };
                Error::permission_denied(format!(
                    "pods of the namespace {namespace} may not join the network {network:.70}{allowed}"
                ))
                .hint(
                    "correct the annotation warren.network, or have the namespace listed in `warren \
                        up --kubernetes` on each node",
                )
            })
        };
        let grants = self.pod_networks().iter().map(granted).collect::<Result<Vec<_>, _>>()?;
        let kubeconfig = keys
            .kubeconfig
            .as_ref()
            .ok_or_else(|| CniError::new(BAD_CONFIG, "the configuration has no \"kubeconfig\""))?;
        let pod = block_on(kubernetes::read_pod(kubeconfig, &namespace, &pod_name))?;
        let pod = pod.map_err(|error| {
            Error::unavailable(format!("cannot read the pod: {error:#}"))
                .hint("see `warren status` on the node")
        })?;
        let (name, files) = (format!("{namespace}/{pod_name}"), SandboxDirectory::create(id));
        for grant in grants {
            let suffix = Some(&*namespace).filter(|name| *name != grant.namespaces[0]);
            let options = self.options_of(Some(pod.app()))?;
            let options = MemberOptions {
                app: IdOrName::Name(names::in_namespace(&options.app, suffix)?),
                index: pod.ordinal(),
                ..options
            };
            let numbered = pod_name.parse().ok().filter(|_| pod.index().is_some() && suffix.is_none());
            let mut request = AttachOptions {
                container_id: Some(id.to_owned()),
                placement: Some(pod.id()),
                aliases: numbered
                    .and_then(|name| names::in_namespace(&name, None).ok())
                    .into_iter()
                    .chain(alias(&name))
                    .collect(),
                resolv_conf: files.as_ref().map(|dir| dir.0.join("resolv.conf")),
                ..self.request(&options)?
            };
            let unknown = "private names do not resolve in pods, because warren finds only the resolv.conf \
                files of containerd";
            request.warnings.extend(files.is_none().then(|| unknown.to_owned()));
            self.attach(&IdOrName::Name(grant.network.clone()), &name, &options, request)?;
        }
        std::mem::forget(files);
        Ok(result)
    }
}

fn failed(error: anyhow::Error) -> Error {
    Error::failed(format!("{error:#}"))
}

/// The directory in which containerd will write a pod's resolv.conf. It has to exist for the agent to watch it. Dropping it
/// removes it if it is empty, because containerd does not after a failed ADD.
struct SandboxDirectory(PathBuf);

impl SandboxDirectory {
    fn create(id: &str) -> Option<SandboxDirectory> {
        // containerd has started this process.
        let dir = sandbox::directory(std::os::unix::process::parent_id(), id)?;
        fs::create_dir_all(&dir).ok().map(|()| SandboxDirectory(dir))
    }
}

impl Drop for SandboxDirectory {
    fn drop(&mut self) {
        _ = fs::remove_dir(&self.0);
    }
}
