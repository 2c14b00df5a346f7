//! Names for new regions, such as `blue-otter`.

use gossip::id::Region;

const COLOURS: [&str; 16] = [
    "amber", "azure", "blue", "bronze", "coral", "crimson", "golden", "green", "indigo", "ivory", "jade",
    "olive", "pearl", "ruby", "silver", "violet",
];
const ANIMALS: [&str; 48] = [
    "badger", "beaver", "bison", "crane", "curlew", "deer", "dolphin", "eagle", "egret", "falcon", "finch",
    "fox", "gecko", "gibbon", "hare", "hawk", "hedgehog", "heron", "ibex", "ibis", "jackdaw", "kestrel",
    "koala", "lark", "lemur", "lynx", "magpie", "marten", "mole", "moose", "newt", "ocelot", "otter", "owl",
    "panda", "puffin", "quail", "raven", "robin", "salmon", "seal", "stork", "swift", "tapir", "tern",
    "turtle", "wombat", "wren",
];

/// A random name. Two regions may have the same one: their CAs tell them apart.
pub fn random() -> Region {
    let (colour, animal) = (rand::random_range(0..COLOURS.len()), rand::random_range(0..ANIMALS.len()));
    let name = format!("{}-{}", COLOURS[colour], ANIMALS[animal]);
    name.parse().expect("the words are valid in a region's name")
}

#[test]
fn each_name_is_a_valid_region_name() {
    for name in COLOURS.iter().flat_map(|colour| ANIMALS.map(|animal| format!("{colour}-{animal}"))) {
        assert!(name.parse::<Region>().is_ok(), "{name}");
    }
}
