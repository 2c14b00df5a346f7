//! Changes to the configuration file. An operator's own edits are preserved.

use std::fs;
use std::path::{Path, PathBuf};

use node_agent::store::{create_directories, if_found, sync_name, write_whole};
use node_features::region::address;
use node_state::config::{Config, DEFAULT_PATH, FindAddress, not_toml};
use node_state::error::{Error, ErrorKind};
use toml_edit::{DocumentMut, Item, Value, table};

/// The comment after each value that `warren up` has set, so that `warren down` removes only those values.
const MARK: &str = " # set by `warren up`";

/// The configuration file.
pub struct ConfigDocument {
    path: PathBuf,
    document: DocumentMut,
    /// The text on disk; none if there is no file.
    saved: Option<String>,
}

impl ConfigDocument {
    /// Reads the file. A missing file is not an error.
    ///
    /// # Errors
    /// It cannot be read, or is not TOML.
    pub fn read(path: &Path) -> Result<ConfigDocument, Error> {
        let saved = if_found(gossip::text_file::open(path))
            .map_err(|error| Error::failed(format!("cannot read {}: {error}", path.display())))?;
        ConfigDocument::parse(path, saved)
    }

    /// Like [`read`](Self::read), for a text that has been read already.
    pub fn parse(path: &Path, saved: Option<String>) -> Result<ConfigDocument, Error> {
        let text = saved.as_deref().unwrap_or_default();
        let document =
            text.parse::<DocumentMut>().map_err(|e| not_toml(path, text, e.message(), e.span()))?;
        // Compare later changes with the parser's output, which has other line endings than a file from Windows.
        let saved = saved.map(|_| document.to_string());
        Ok(ConfigDocument { path: path.to_owned(), document, saved })
    }

    /// Whether the file contains a key, such as `gossip.seeds`, or a section.
    pub fn has(&self, key: &str) -> bool {
        self.get(key).is_some()
    }

    /// Whether an operator has set a key.
    pub fn is_operators(&self, key: &str) -> bool {
        self.get(key).is_some_and(|item| !is_own(item))
    }

    fn get(&self, key: &str) -> Option<&Item> {
        key.split('.').try_fold(self.document.as_item(), |item, part| item.get(part))
    }

    /// Sets a top-level key or a key in a section.
    ///
    /// # Errors
    /// An operator has set the key to a different value.
    pub fn set(&mut self, key: &str, value: impl Into<Value>) -> Result<(), Error> {
        let mut value = value.into();
        if let Some(there) = self.get(key).filter(|item| !is_own(item)) {
            let there = there.clone().into_value().unwrap_or_else(|_| "a section".into()).decorated("", "");
            if there.to_string() == value.to_string() {
                return Ok(());
            }
            let message = format!("{key} is {there} in {}, not {value}", self.path.display());
            return Err(
                Error::conflict(message).hint("change it there, or remove that line, and run this again")
            );
        }
        value.decor_mut().set_suffix(MARK);
        let Some((section, name)) = key.split_once('.') else {
            self.document.insert(key, Item::Value(value));
            return Ok(());
        };
        let section = self.document.entry(section).or_insert_with(table);
        // Convert an inline table to a regular one: the marker comment would comment out its closing brace.
        if let Ok(table) = std::mem::take(section).into_table() {
            *section = Item::Table(table);
        }
        section[name] = Item::Value(value);
        Ok(())
    }

    /// Removes a key of a section, whoever has set it.
    pub fn remove(&mut self, key: &str) {
        if let Some((section, name)) = key.split_once('.')
            && let Some(table) = self.document.get_mut(section).and_then(Item::as_table_like_mut)
        {
            table.remove(name);
        }
    }

    /// Removes the values written by [`set`](Self::set), in this run or an earlier one.
    pub fn remove_own(&mut self) {
        let sections = self.document.iter_mut().filter_map(|(name, item)| {
            let table = item.as_table_mut().filter(|table| !table.is_empty())?;
            table.retain(|_, item| !is_own(item));
            table.is_empty().then(|| name.get().to_owned())
        });
        let empty: Vec<String> = sections.collect();
        self.document.retain(|name, item| !is_own(item) && !empty.iter().any(|section| section == name));
    }

    /// Checks the configuration as the agent does.
    ///
    /// # Errors
    /// A value is missing or invalid, or `find_address` fails.
    pub fn check(&self, find_address: FindAddress<'_>) -> Result<Config, Error> {
        Config::parse(&self.path, &self.document.to_string(), std::iter::empty(), &[], find_address)
            .map_err(|error| Error { kind: ErrorKind::Invalid, ..error.into() })
    }

    /// The settings as the content of a file.
    pub fn text(&self) -> String {
        self.document.to_string()
    }

    /// Whether the settings differ from the file.
    pub fn has_changed(&self) -> bool {
        self.document.to_string() != self.saved.as_deref().unwrap_or_default()
    }

    /// Fails if the changes so far could not be saved.
    pub fn check_writable(&self) -> Result<(), Error> {
        if self.has_changed() && super::files::is_read_only(&self.path) {
            return Err(Error::failed(format!(
                "cannot write {}: Read-only file system",
                self.path.display()
            ))
            .hint("make its directory writable, for example as a link into /var/lib, and run this again"));
        }
        Ok(())
    }

    /// Writes the file if it has changed, or removes it if nothing is left in it. Returns whether it has changed.
    pub fn save(&mut self) -> Result<bool, Error> {
        let text = self.document.to_string();
        if !self.has_changed() {
            return Ok(false);
        }
        let directory = self.path.parent().unwrap_or(Path::new("/"));
        let written = if text.trim().is_empty() {
            // The directory stays if it contains other files.
            fs::remove_file(&self.path)
                .inspect(|()| drop(fs::remove_dir(directory)))
                .and_then(|()| sync_name(&self.path))
        } else {
            create_directories(directory, 0o755)
                .and_then(|()| write_whole(&self.path, text.as_bytes(), 0o600, true))
        };
        written.map_err(|error| Error::failed(format!("cannot write {}: {error}", self.path.display())))?;
        self.saved = Some(text);
        Ok(true)
    }
}

/// This host's configuration, or else the default paths. A package must be removable with a broken configuration, and with none.
pub fn config_or_defaults() -> Result<Config, Error> {
    let path = Path::new(DEFAULT_PATH);
    if let Ok(config) = ConfigDocument::read(path).and_then(|settings| settings.check(&address::unused)) {
        return Ok(config);
    }
    Ok(Config::parse(path, "region = 'none'\nhost = 'none'", std::iter::empty(), &[], &address::unused)?)
}

fn is_own(item: &Item) -> bool {
    let comment = item.as_value().and_then(|value| value.decor().suffix()?.as_str());
    comment.is_some_and(|comment| comment.trim() == MARK.trim())
}

#[cfg(test)]
mod tests {
    use node_features::region::address;

    use super::*;

    const OPERATOR: &str = "# Ours.\nhost = \"a\"\ngossip = { interval_ms = 200 }\n\n[dns] # no outside names\nforward = false\n";

    fn settings(dir: &Path, text: Option<&str>) -> ConfigDocument {
        let path = dir.join("warren/agent.toml");
        if let Some(text) = text {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, text).unwrap();
        }
        ConfigDocument::read(&path).unwrap()
    }

    #[test]
    fn a_generated_file_is_complete_and_removed_with_its_settings() {
        let dir = tempfile::tempdir().unwrap();
        let mut new = settings(dir.path(), None);
        assert!(!new.has("region") && !new.save().unwrap());
        new.set("region", "red-fox").unwrap();
        new.set("region", "lab").unwrap();
        new.set("gossip.listen", "192.0.2.1:7946").unwrap();
        assert!(new.save().unwrap() && !new.save().unwrap());
        let mut read = settings(dir.path(), None);
        assert!(
            read.has("region") && read.has("gossip.listen") && !read.has("gossip.seeds") && !read.has("tls")
        );
        assert_eq!(read.check(&address::unused).unwrap().region.as_str(), "lab");
        read.remove_own();
        assert!(read.save().unwrap());
        assert!(!dir.path().join("warren").exists());
    }

    #[test]
    fn an_operators_settings_and_comments_stay() {
        let dir = tempfile::tempdir().unwrap();
        let mut written = settings(dir.path(), Some(OPERATOR));
        written.set("region", "lab").unwrap();
        written.set("gossip.listen", "192.0.2.1:7946").unwrap();
        written.set("host", "a").unwrap();
        let error = written.set("host", "b").unwrap_err();
        assert!(error.message.contains("host is \"a\"") && error.message.contains("not \"b\""), "{error}");
        written.save().unwrap();
        let mut read = settings(dir.path(), None);
        assert!(read.is_operators("host") && !read.is_operators("region") && !read.is_operators("tls"));
        let config = read.check(&address::unused).unwrap();
        assert_eq!((config.gossip.interval.unwrap().as_millis(), config.dns.forward), (200, false));
        read.remove_own();
        read.save().unwrap();
        let left = fs::read_to_string(dir.path().join("warren/agent.toml")).unwrap();
        for line in
            ["# Ours.", "host = \"a\"", "interval_ms = 200", "[dns] # no outside names", "forward = false"]
        {
            assert!(left.contains(line), "{line} is missing:\n{left}");
        }
        assert!(!left.contains("region") && !left.contains("listen"), "{left}");
    }

    #[test]
    fn a_file_that_is_not_toml_is_not_touched() {
        let dir = tempfile::tempdir().unwrap();
        settings(dir.path(), Some(""));
        let path = dir.path().join("warren/agent.toml");
        fs::write(&path, "region = [unfinished").unwrap();
        let Err(error) = ConfigDocument::read(&path) else { panic!("invalid TOML was accepted") };
        assert!(error.message.contains("not valid TOML") && error.hint.is_some(), "{error}");
    }
}
