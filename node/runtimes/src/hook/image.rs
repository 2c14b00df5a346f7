//! Finds a container's name, and the annotations that come from its image. Podman copies these annotations to the
//! container; Docker, containerd and CRI-O do not. While a hook runs, Podman holds a lock on the container, so this
//! module reads Podman's storage directly (containers/storage, `docs/containers-storage.conf.5.md`).

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::Path;

use node_state::error::Error;
use serde::Deserialize;
use serde::de::DeserializeOwned;

/// Podman's lists of containers, next to the containers' directories. The second one lists containers that a reboot
/// removes. If neither exists, the container is not Podman's.
const LISTS: [&str; 2] = ["containers.json", "volatile-containers.json"];
/// Prefixes of the file names of an image's manifests: in plain text, and as base64 of `manifest-<digest>`.
const MANIFESTS: [&str; 2] = ["manifest", "=bWFuaWZlc3Qt"];

#[derive(Deserialize)]
struct StoredContainer {
    id: String,
    #[serde(default)]
    image: String,
    #[serde(default)]
    names: Vec<String>,
}

#[derive(Deserialize)]
struct Manifest {
    #[serde(default)]
    annotations: Option<BTreeMap<String, String>>,
}

/// Annotations, as key and value.
pub(super) type Pairs = BTreeSet<(String, String)>;

/// The annotations that a container inherits from its image.
///
/// # Errors
/// Podman's storage cannot be read.
pub(super) fn annotations(bundle: &Path, id: &str) -> Result<Pairs, Error> {
    of_podman(bundle, id).map_err(|error| {
        Error::failed(format!("cannot tell the container's annotations from those of its image: {error}"))
            .hint("attach the running container instead: `warren attach --podman NAME`")
    })
}

/// The container's name, if it is a Podman container.
pub(super) fn container_name(bundle: &Path, id: &str) -> Option<String> {
    let containers = bundle.ancestors().nth(2)?;
    let lists = LISTS.iter().filter_map(|list| read::<Vec<StoredContainer>>(&containers.join(list)).ok());
    lists.flatten().find(|container| container.id == id)?.names.into_iter().next()
}

/// Reads the image's annotations from Podman's storage. The bundle is `<root>/<driver>-containers/<id>/userdata`, and
/// the image is in `<root>/<driver>-images/<image>`.
fn of_podman(bundle: &Path, id: &str) -> io::Result<Pairs> {
    let containers = bundle.ancestors().nth(2).unwrap_or(bundle);
    let lists = LISTS.map(|list| containers.join(list)).into_iter().filter(|list| list.exists());
    let lists = lists.map(|list| read::<Vec<StoredContainer>>(&list)).collect::<io::Result<Vec<_>>>()?;
    if lists.is_empty() {
        return Ok(Pairs::new());
    }
    let missing = |what: &str| io::Error::other(format!("no {what} in {}", containers.display()));
    let container = lists.into_iter().flatten().find(|container| container.id == id);
    let image = container.ok_or_else(|| missing(id))?.image;
    // A container from a plain directory has no image.
    if image.is_empty() {
        return Ok(Pairs::new());
    }
    let driver = containers.file_name().and_then(|name| name.to_str()?.strip_suffix("-containers"));
    let images = format!("{}-images", driver.ok_or_else(|| missing("storage"))?);
    let mut annotations = Pairs::new();
    for file in fs::read_dir(containers.with_file_name(images).join(image))? {
        let file = file?;
        if MANIFESTS.iter().any(|manifest| file.file_name().to_string_lossy().starts_with(manifest)) {
            let manifest: Manifest = read(&file.path())?;
            annotations.extend(manifest.annotations.unwrap_or_default());
        }
    }
    Ok(annotations)
}

fn read<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    let text = fs::read(path).map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", path.display())))?;
    serde_json::from_slice(&text).map_err(|e| io::Error::other(format!("{}: {e}", path.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn annotations_of_the_image_are_read_from_podmans_storage() {
        let root = tempfile::tempdir().unwrap();
        let (containers, image) =
            (root.path().join("overlay-containers"), root.path().join("overlay-images/51ca"));
        let bundle = containers.join("c1/userdata");
        let of = |id: &str| annotations(&bundle, id);
        assert!(of("c1").unwrap().is_empty(), "the container is not a Podman container");
        fs::create_dir_all(&image).unwrap();
        fs::create_dir_all(&bundle).unwrap();
        fs::write(containers.join("containers.json"), r#"[{"id":"c0","image":"0000"}]"#).unwrap();
        let volatile = r#"[{"id":"c1","image":"51ca"},{"id":"rootfs"}]"#;
        fs::write(containers.join("volatile-containers.json"), volatile).unwrap();
        fs::write(image.join("manifest"), r#"{"annotations":{"warren.network":"pn"}}"#).unwrap();
        fs::write(image.join("=bWFuaWZlc3Qtc2hhMjU2"), r#"{"annotations":null}"#).unwrap();
        fs::write(image.join("=c2hhMjU2"), "the image's configuration").unwrap();
        assert_eq!(of("c1").unwrap(), Pairs::from([("warren.network".to_owned(), "pn".to_owned())]));
        assert!(of("rootfs").unwrap().is_empty());
        assert!(of("c0").is_err(), "the container's image is missing");
        assert!(of("c2").is_err(), "no such container");
    }
}
