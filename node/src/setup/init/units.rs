//! The texts of the systemd units that are embedded in this binary. Packages install the same files. Pure.

use std::path::Path;

use blake2::{Blake2b512, Digest as _};

/// A file for systemd's directory.
pub struct UnitFile {
    pub name: &'static str,
    /// With the paths of a package.
    pub packaged_text: &'static str,
}

/// The fallback's script lies beside the units, because /usr may be read-only.
pub const UNITS: [UnitFile; 7] = [
    UnitFile { name: "warren-fallback.sh", packaged_text: include_str!("../../../dist/fallback") },
    UnitFile {
        name: "warren-fallback.service",
        packaged_text: include_str!("../../../dist/warren-fallback.service"),
    },
    UnitFile {
        name: "warren-start-check.service",
        packaged_text: include_str!("../../../dist/warren-start-check.service"),
    },
    UnitFile { name: "warren.service", packaged_text: include_str!("../../../dist/warren.service") },
    UnitFile { name: "warren.socket", packaged_text: include_str!("../../../dist/warren.socket") },
    UnitFile {
        name: "warren-engine.service",
        packaged_text: include_str!("../../../dist/warren-engine.service"),
    },
    UnitFile {
        name: "warren-engine.socket",
        packaged_text: include_str!("../../../dist/warren-engine.socket"),
    },
];

const PACKAGED_START: &str = "ExecStart=/usr/bin/warren ";
/// A file with this line may be replaced.
const NOTICE: &str = "# Installed by warren, and replaced at each upgrade.";
/// The units before 0.6.0, which lack that line: the first digits that `b2sum` prints for the files in `node/dist`.
const OLD_UNITS: [&str; 14] = [
    "71c4f8ba7d4818cf",
    "7e46ad5f7007dfca",
    "93fd37db56132c49",
    "b50131152b218f48",
    "c39b23a6d4451ae8",
    "9180a98bf21433bf",
    "bd1ed2f53c4d95fb",
    "6ef30bb3c519de6f",
    "3d3846c2dc2943b0",
    "2a7a680aa009bccd",
    "f9e8025a70ba23c9",
    "581cf2f2565cbb47",
    "bf5f220222c44e6f",
    "549dca452f11841c",
];

impl UnitFile {
    /// The text for /etc/systemd/system, on a host whose binary is `program`.
    pub fn text(&self, program: &Path) -> String {
        self.packaged_text
            .replace(PACKAGED_START, &start_line(program))
            .replace("/usr/lib/warren/fallback", "/etc/systemd/system/warren-fallback.sh")
    }
}

/// How the line starts with which a service runs `program`.
pub fn start_line(program: &Path) -> String {
    format!("ExecStart={} ", program.display())
}

/// Whether an installed file is warren's to replace, and not one that an operator has written or changed.
pub fn is_replaceable(text: &str, program: &Path) -> bool {
    let digest = hex::encode(Blake2b512::digest(text.replace(&start_line(program), PACKAGED_START)));
    text.contains(NOTICE) || OLD_UNITS.iter().any(|old| digest.starts_with(old))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn installed_units_use_no_file_of_a_package_and_can_be_replaced() {
        let program = Path::new("/opt/warren");
        for unit in UNITS {
            let text = unit.text(program);
            assert!(!text.contains("/usr/"), "{}", unit.name);
            assert!(is_replaceable(&text, program), "{}", unit.name);
            assert!(!is_replaceable(&text.replace(NOTICE, ""), program), "{}", unit.name);
        }
    }
}
