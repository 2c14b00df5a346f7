//! What a container's command and environment say about Traefik's choice of containers. Pure.

use std::collections::BTreeSet;

/// What comes before the key of a label, in constraints and in the template of the default rule.
const MARKS: [&str; 3] = ["Label(", "LabelRegex(", ".Labels "];

/// Commands and environments hold secrets, so nothing else of them is kept.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProxySettings {
    /// The keys of the labels by which it chooses or names containers.
    pub(in crate::catalog) referred_labels: BTreeSet<String>,
    /// Empty if it has none. None if its Docker provider is configured elsewhere, as in a file.
    pub(in crate::catalog) constraints: Option<String>,
}

impl ProxySettings {
    /// Reads the arguments of a command, or the variables of an environment.
    pub fn read(texts: &[String]) -> ProxySettings {
        ProxySettings { referred_labels: referred_labels(texts), constraints: constraints(texts) }
    }

    /// Combines a command's settings with those of its environment. Traefik prefers the command.
    pub fn with_environment(&self, environment: &ProxySettings) -> ProxySettings {
        ProxySettings {
            referred_labels: &self.referred_labels | &environment.referred_labels,
            constraints: self.constraints.clone().or_else(|| environment.constraints.clone()),
        }
    }
}

fn constraints(texts: &[String]) -> Option<String> {
    let mut found = None;
    for (position, text) in texts.iter().enumerate() {
        let next = texts.get(position + 1).map_or("", String::as_str);
        let (name, value) = text.split_once('=').unwrap_or((text, next));
        let option = name.to_ascii_lowercase().replace("traefik_", "--").replace('_', ".");

        if option == "--providers.docker.constraints" {
            found = Some(value.to_owned());
        } else if option.starts_with("--providers.docker") {
            found.get_or_insert_default();
        }
    }
    found
}

fn referred_labels(texts: &[String]) -> BTreeSet<String> {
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
    fn constraints_are_known_only_beside_the_docker_provider() {
        for (line, expected) in [
            ("--providers.docker.Constraints=A --providers.docker", Some("A")),
            ("--providers.docker.constraints A", Some("A")),
            ("TRAEFIK_PROVIDERS_DOCKER_CONSTRAINTS=A=B", Some("A=B")),
            ("--providers.docker.endpoint=unix:///catalog/docker.sock", Some("")),
            ("--configFile=traefik.yml", None),
        ] {
            let texts = Vec::from_iter(line.split(' ').map(str::to_owned));
            assert_eq!(constraints(&texts).as_deref(), expected, "{line}");
        }
    }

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
