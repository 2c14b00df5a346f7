//! The labels that Traefik's own settings refer to. Pure.

use std::collections::BTreeSet;

/// What comes before the key of a label, in constraints and in the template of the default rule.
const MARKS: [&str; 3] = ["Label(", "LabelRegex(", ".Labels "];

/// The keys of the labels that a command line or an environment refers to.
pub fn referred_labels(texts: &[String]) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    for text in texts {
        for mark in MARKS {
            keys.extend(text.split(mark).skip(1).filter_map(quoted_start).map(str::to_owned));
        }
    }
    keys
}

/// A command for a shell has backslashes before its quotes.
fn quoted_start(text: &str) -> Option<&str> {
    let rest = text.trim_start_matches([' ', '\\']).strip_prefix(['`', '"'])?;
    rest.split(['`', '"', '\\']).next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_found_in_constraints_and_default_rules() {
        let texts = [
            "--providers.docker.constraints=!Label(`a`,`lan`) && LabelRegex( \"b.c\", `x.*`)",
            r"exec traefik --providers.docker.constraints=Label(\`d\`,\`lan\`)",
            "TRAEFIK_PROVIDERS_DOCKER_DEFAULTRULE=Host(`{{ index .Labels \"e\" }}`)",
            "PASSWORD=Label(secret)",
        ];
        assert!(referred_labels(&texts.map(str::to_owned)).iter().eq(["a", "b.c", "d", "e"]));
    }
}
