//! The names of apps in a namespace of Kubernetes or Nomad. Pure.

/// Separates a name from its namespace.
pub const IN_NAMESPACE: &str = "--";
/// The length limit of a label (RFC 1035 §2.3.4).
const LABEL_MAX: usize = 63;

/// The label of the app `name` in a namespace, such as `api--staging`. If that would be too long, a hash replaces the end
/// of the name. None if the namespace leaves no room for that.
pub fn in_namespace(name: &str, namespace: &str) -> Option<String> {
    let whole = format!("{name}{IN_NAMESPACE}{namespace}");
    if whole.len() <= LABEL_MAX {
        return Some(whole);
    }

    let end = format!("-{:08x}{IN_NAMESPACE}{namespace}", fnv(name));
    let room = LABEL_MAX.checked_sub(end.len()).filter(|room| *room > 0)?;
    let start = name.get(..room)?.trim_end_matches('-');
    Some(format!("{start}{end}"))
}

/// The 32-bit FNV-1a hash. It is part of names, so it must never change.
fn fnv(text: &str) -> u32 {
    let mut hash: u32 = 0x811c_9dc5;
    for byte in text.bytes() {
        hash = (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
    }
    hash
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_name_is_shortened() {
        assert_eq!(fnv("foobar"), 0xbf9c_f968);
        assert_eq!(in_namespace(&"a".repeat(54), "staging").unwrap(), "a".repeat(54) + "--staging");

        let first = in_namespace(&("a".repeat(57) + "1"), "staging").unwrap();
        let second = in_namespace(&("a".repeat(57) + "2"), "staging").unwrap();
        assert_ne!(first, second);
        assert!(first.len() == LABEL_MAX && first.ends_with("--staging"), "{first}");

        assert_eq!(in_namespace(&"a".repeat(58), &"n".repeat(52)), None);
    }
}
