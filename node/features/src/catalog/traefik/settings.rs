//! What a container's command and environment say about Traefik's choice of containers. Pure.

use std::collections::BTreeSet;

/// What comes before the key of a label, in constraints and in the template of the default rule.
const MARKS: [&str; 3] = ["Label(", "LabelRegex(", ".Labels "];
/// Traefik ignores the other spellings.
const FILE_FLAGS: [&str; 2] = ["configFile", "configfile"];

/// Commands and environments hold secrets, so nothing else of them is kept.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProxySettings {
    /// The keys of the labels by which it chooses or names containers.
    pub(in crate::catalog) referred_labels: BTreeSet<String>,
    /// Empty if it has none. None if its Docker provider is configured elsewhere, as in a file.
    pub(in crate::catalog) constraints: Option<String>,
    /// The value of `--configFile`.
    pub(in crate::catalog) named_file: Option<String>,
    /// Whether flags of the Docker provider are a part of a longer argument, such as a shell's script.
    has_scripted_flags: bool,
}

impl ProxySettings {
    /// Reads the arguments of a command, or the variables of an environment.
    pub fn read(texts: &[String]) -> ProxySettings {
        ProxySettings {
            referred_labels: referred_labels(texts),
            constraints: constraints(texts),
            named_file: named_file(texts),
            has_scripted_flags: texts
                .iter()
                .any(|text| text.to_ascii_lowercase().contains(" --providers.docker")),
        }
    }

    /// Chooses between a command's settings and those of its environment. A Traefik with flags ignores its environment.
    pub fn with_environment(&self, environment: &ProxySettings) -> ProxySettings {
        if self.constraints.is_some() {
            return self.clone();
        }

        // A script can make flags of any variable.
        let referred_labels = &self.referred_labels | &environment.referred_labels;
        let constraints = if self.has_scripted_flags { None } else { environment.constraints.clone() };
        ProxySettings { referred_labels, constraints, ..self.clone() }
    }

    /// Whether it makes no difference if Traefik ignores them.
    pub(in crate::catalog) fn is_empty(&self) -> bool {
        self.referred_labels.is_empty() && self.constraints.is_none()
    }
}

/// The name of a flag without its dashes. Traefik accepts one or two.
fn flag_name(text: &str) -> Option<&str> {
    text.strip_prefix("--").or(text.strip_prefix('-'))
}

/// The option that a flag or a variable sets, in lower case.
fn option_name(name: &str) -> Option<String> {
    match name.strip_prefix("TRAEFIK_PROVIDERS_") {
        Some(rest) => Some(format!("providers.{}", rest.to_ascii_lowercase().replace('_', "."))),
        None => flag_name(name).map(str::to_ascii_lowercase),
    }
}

fn constraints(texts: &[String]) -> Option<String> {
    let mut found = None;
    for (position, text) in texts.iter().enumerate() {
        let next = texts.get(position + 1).map_or("", String::as_str);
        let (name, value) = text.split_once('=').unwrap_or((text, next));
        let Some(option) = option_name(name) else { continue };

        if option == "providers.docker.constraints" {
            found = Some(value.to_owned());
        } else if option.starts_with("providers.docker") {
            found.get_or_insert_default();
        }
    }
    found
}

fn named_file(texts: &[String]) -> Option<String> {
    let mut words = Vec::new();
    for text in texts {
        if text.starts_with('-') || !text.contains(" -") {
            words.push(text.as_str());
        } else {
            // It is a script.
            words.extend(text.split_whitespace());
        }
    }

    let mut found = None;
    for (position, word) in words.iter().enumerate() {
        let next = words.get(position + 1).copied().unwrap_or_default();
        let (name, value) = word.split_once('=').unwrap_or((word, next));
        if flag_name(name).is_some_and(|name| FILE_FLAGS.contains(&name)) {
            found = Some(value.trim_matches(['"', '\'']).to_owned());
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
            ("-providers.docker.constraints=A", Some("A")),
            ("traefik_providers_docker_constraints=A", None),
            ("--configFile=traefik.yml", None),
        ] {
            let texts = Vec::from_iter(line.split(' ').map(str::to_owned));
            assert_eq!(constraints(&texts).as_deref(), expected, "{line}");
        }
    }

    fn read(texts: &[&str]) -> ProxySettings {
        ProxySettings::read(&Vec::from_iter(texts.iter().map(|text| (*text).to_owned())))
    }

    #[test]
    fn flags_hide_the_environment() {
        let environment = read(&["TRAEFIK_PROVIDERS_DOCKER_CONSTRAINTS=Label(`a`,`b`)"]);
        assert_eq!(read(&["traefik"]).with_environment(&environment), environment);

        let flags = read(&["--providers.docker"]);
        assert_eq!(flags.with_environment(&environment), flags);

        let script = read(&["-c", "exec traefik --providers.docker"]);
        assert_eq!(script.with_environment(&environment).constraints, None);
    }

    #[test]
    fn the_named_file_is_found_in_flags_and_scripts() {
        assert_eq!(read(&["--configFile", "/a b.yml"]).named_file.unwrap(), "/a b.yml");
        assert_eq!(read(&["-c", "exec traefik --configfile='/a.yml' --api"]).named_file.unwrap(), "/a.yml");
        assert_eq!(read(&["--CONFIGFILE=/a.yml"]).named_file, None);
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
