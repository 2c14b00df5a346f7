//! Derives apps and process types from the names that Nomad and Kubernetes pass. Their users cannot always choose these
//! names, so every name must give a valid result. Pure.

use std::collections::BTreeMap;
use std::str::FromStr;

use blake2::{Blake2s256, Digest as _};
use gossip::id::{AppId, IdOrName, MalformedId, Name, ProcessType};
use node_features::members::attach::app_of_container;
use node_state::error::Error;
use node_state::text::placement_names::IN_NAMESPACE;

/// The job that the user wrote. Nomad runs a periodic or dispatched job as a child job, whose id has a suffix that
/// differs for each run.
pub(super) fn parent_job(id: &str) -> &str {
    let suffix = ["/periodic-", "/dispatch-"].iter().filter_map(|suffix| id.find(suffix)).min();
    suffix.map_or(id, |start| &id[..start])
}

/// The name that a pod or an allocation shares with the one that replaces it, from CNI_ARGS.
pub(super) fn stable(arguments: &BTreeMap<String, String>) -> Option<String> {
    let get = |key: &str| arguments.get(key).map(String::as_str);
    if let Some(pod) = get("K8S_POD_NAME") {
        return Some(format!("pod:{}/{pod}", get("K8S_POD_NAMESPACE").unwrap_or_default()));
    }
    let (job, group, index) =
        (parent_job(get("NOMAD_JOB_ID")?), get("NOMAD_GROUP_NAME")?, get("NOMAD_ALLOC_INDEX")?);
    Some(format!("nomad:{}/{job}/{group}/{index}", get("NOMAD_NAMESPACE").unwrap_or_default()))
}

/// The app of a job or a pod.
pub(super) fn app(name: &str) -> Result<IdOrName<AppId>, MalformedId> {
    app_of_container(name).or_else(|_| label(name))
}

/// The name of an app with its namespace, or without in the one namespace that has plain names. No two namespaces get the same.
pub(super) fn in_namespace(app: &IdOrName<AppId>, namespace: Option<&str>) -> Result<Name, Error> {
    let refused = |why: String| {
        Error::invalid(why).hint("choose another name with the annotation warren.app, or in Nomad with the CNI argument WARREN_APP")
    };
    let name = app.name().filter(|name| !name.as_str().contains(IN_NAMESPACE));
    let name = name.ok_or_else(|| {
        refused(format!(
            "the app {app} could be that of another namespace, because it contains {IN_NAMESPACE} or has the form ap-UUID"
        ))
    })?;
    let Some(namespace) = namespace else { return Ok(name.clone()) };
    // Nomad's namespaces may have capitals and a final hyphen, but no underscore.
    let mut suffix = String::from_iter(
        namespace
            .chars()
            .flat_map(|c| c.is_ascii_uppercase().then_some('_').into_iter().chain(c.to_lowercase())),
    );
    suffix.extend(suffix.ends_with('-').then_some("_0"));

    let label = resolver::in_namespace(name.as_str(), &suffix).and_then(|label| label.parse().ok());
    label.ok_or_else(|| refused(format!("the app {name}{IN_NAMESPACE}{suffix} is longer than 63 characters")))
}

/// The process type of a task group.
pub(super) fn process(group: &str) -> Result<ProcessType, MalformedId> {
    label(group)
}

/// The name in lower case, with `-` for other characters than letters and digits. If that is invalid or drops letters,
/// a hash keeps different names apart.
fn label<T: FromStr<Err = MalformedId>>(name: &str) -> Result<T, MalformedId> {
    let plain = name.to_ascii_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    match plain.parse() {
        Ok(label) if name.is_ascii() => Ok(label),
        _ => {
            let hash = Blake2s256::digest(name);
            let hash = u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]);
            format!("x{:.53}-{hash:08x}", plain.trim_matches('-')).parse()
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const AP: &str = "ap-a71da13f-7c70-4c00-a644-eee8558d8053";

    #[test]
    fn jobs_and_groups_get_readable_names() {
        for (job, expected) in [
            (AP, AP),
            ("My_Shop.v2", "my_shop-v2"),
            ("backup/periodic-1700000000", "backup"),
            ("encode/dispatch-1700000000-c26b7a14", "encode"),
            ("encode/dispatch-eu-1700000000-c26b7a14/periodic-1700000060", "encode"),
            (&format!("{AP}/periodic-1700000000"), AP),
            ("team/shop", "team-shop"),
        ] {
            assert_eq!(app(parent_job(job)).unwrap().to_string(), expected);
        }
        for (group, expected) in [("web-1", "web-1"), ("Web", "web"), ("api_server", "api-server")] {
            assert_eq!(process(group).unwrap().as_str(), expected);
        }
    }

    #[test]
    fn names_that_lose_characters_stay_distinct() {
        let long = "a".repeat(70);
        for (one, other) in [(&*format!("{long}1"), &*format!("{long}2")), ("aéb", "aèb"), ("_a", "a_")] {
            assert_ne!(process(one).unwrap(), process(other).unwrap());
            assert_ne!(app(one).unwrap(), app(other).unwrap());
        }
    }

    proptest! {
        #[test]
        fn namespaces_share_no_app(all in prop::collection::vec(("[a_-]{1,4}", prop::option::of("[aA-]{1,3}")), 60)) {
            let mut owners = BTreeMap::new();
            for (name, namespace) in &all {
                if let Ok(name) = in_namespace(&app(name).unwrap(), namespace.as_deref()) {
                    prop_assert_eq!(*owners.entry(name).or_insert(namespace), namespace);
                }
            }
        }

        #[test]
        fn every_name_is_mapped_and_valid_ones_are_kept(name in "(ap-|pn-|0x)?([0-9]{0,4}|[a-zA-Z0-9_./-]{0,70}|.*)") {
            let (app, process) = (app(&name).unwrap(), process(&name).unwrap());
            prop_assert!(app_of_container(&name).ok().is_none_or(|before| before == app));
            prop_assert!(name.parse::<ProcessType>().ok().is_none_or(|before| before == process));
        }
    }
}
