//! Warnings about keys that were probably meant for warren. Pure.

/// The known key that an unknown one resembles: it differs by case, separators, a typing error or a suffix.
pub(super) fn resembled<'k>(key: &str, known: &[&'k str]) -> Option<&'k str> {
    let plain = |key: &str| key.to_ascii_lowercase().replace(['_', '-', '.'], "");
    let given = plain(key);
    let resembles = |ours: &&str| {
        let ours = plain(ours);
        let is_shortened = given.len() > 2 && ours.starts_with(&given);
        is_shortened
            || given.starts_with(&ours)
            || strsim::damerau_levenshtein(&given, &ours) <= 1 + ours.len() / 8
    };
    if known.contains(&key) { None } else { known.iter().copied().find(resembles) }
}

/// A warning for each key that starts with `prefix` and is not `known`. `what` says what kind of keys they are.
pub(super) fn unknown<'k>(
    what: &str,
    keys: impl Iterator<Item = &'k String>,
    prefix: &str,
    known: &[&str],
) -> Vec<String> {
    let unknown = keys.filter(|key| key.starts_with(prefix) && !known.contains(&key.as_str()));
    unknown.map(|key| format!("the {what} {key} is ignored: use one of {}", known.join(", "))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_similar_keys_resemble_ours() {
        let ours = ["network", "app", "processType", "ifname", "socket"];
        for (key, meant) in [
            ("process_type", "processType"),
            ("process", "processType"),
            ("procesTyp", "processType"),
            ("Network", "network"),
            ("netwrok", "network"),
            ("appName", "app"),
            ("if-name", "ifname"),
            ("socket_path", "socket"),
        ] {
            assert_eq!(resembled(key, &ours), Some(meant), "{key}");
        }
        for key in ["app", "name", "type", "args", "ipam", "ipMasq", "dns", "capabilities", "mtu", "comment"]
        {
            assert_eq!(resembled(key, &ours), None, "{key}");
        }
    }
}
