//! The aliases by which any host finds a pod or an allocation. Pure.

use blake2::{Blake2s256, Digest as _};
use gossip::id::Name;
pub use resolver::IN_NAMESPACE;

/// The alias for `namespace/pod`, for an allocation's id in its long or short form, or for Docker's name of one of its tasks.
pub fn alias(text: &str) -> Option<Name> {
    if let Some((namespace, pod)) = text.split_once('/') {
        let readable =
            format!("{pod}{IN_NAMESPACE}{namespace}").parse().ok().filter(|_| !pod.contains(IN_NAMESPACE));
        return readable.or_else(|| {
            format!("pod{IN_NAMESPACE}_{:.16}", hex::encode(Blake2s256::digest(text))).parse().ok()
        });
    }
    let long = text.get(text.len().saturating_sub(36)..).filter(|id| uuid::Uuid::try_parse(id).is_ok());
    let short = long.map_or(text, |id| &id[..8]);
    format!("alloc-{short}")
        .parse()
        .ok()
        .filter(|_| short.len() == 8 && short.bytes().all(|b| b.is_ascii_hexdigit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_way_to_name_a_placement_gives_its_alias() {
        let id = "7cd08c6c-86c8-0bfa-f7ca-338466447711";
        for text in [id, &id[..8], &format!("main-{id}"), &format!("nomad_init_{id}")] {
            assert_eq!(alias(text).unwrap().as_str(), "alloc-7cd08c6c");
        }
        assert_eq!(alias("prod/kafka-1").unwrap().as_str(), "kafka-1--prod");
        assert_eq!(alias("c/a--b").unwrap().as_str(), "pod--_5b970dc9c09653dd");
        assert_ne!(alias("b--c/a").unwrap(), alias("c/a--b").unwrap());
        assert!(alias(&format!("prod/{}", "a.".repeat(100))).is_some());
        assert_eq!([alias("database"), alias(""), alias(&"é".repeat(30))], [None, None, None]);
    }
}
