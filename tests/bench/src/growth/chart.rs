//! Draws the time of an attach over the size of the host, and over that of the network.

use std::collections::BTreeMap;

use super::{BRIDGE, HOST_SIZES, KINDS, NETWORK_SIZES};

const TICKS_MS: [f64; 5] = [10.0, 30.0, 100.0, 300.0, 1000.0];
const PANEL: f64 = 290.0;

fn y(ms: f64) -> f64 {
    230.0 - 80.0 * (ms / TICKS_MS[0]).log10()
}

fn text(x: f64, y: f64, anchor: &str, text: impl ToString) -> String {
    format!("<text x='{x:.0}' y='{y:.0}' text-anchor='{anchor}'>{}</text>\n", text.to_string())
}

/// An SVG chart with logarithmic axes, from the results of this build and of an earlier one.
pub fn attaches(own: &BTreeMap<String, f64>, before: &BTreeMap<String, f64>) -> String {
    let lines = [
        (KINDS[0], KINDS[0], own, "stroke='#1668b8'"),
        (KINDS[1], KINDS[1], own, "stroke='#20814d' stroke-dasharray='8 3'"),
        (KINDS[2], KINDS[2], own, "stroke='#8a3ffc' stroke-dasharray='2 3'"),
        ("plain, earlier build", KINDS[0], before, "stroke='#8a94a3'"),
        (BRIDGE, BRIDGE, own, "stroke='#d9730d' stroke-dasharray='8 3 2 3'"),
    ];
    let panels = [
        (70.0, &HOST_SIZES[..], "local", "members on the host"),
        (410.0, &NETWORK_SIZES[..], "in all", "members in the network, 20 on the host"),
    ];
    let mut svg = "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 730 305' font-family='sans-serif' font-size='12'>\n\
        <rect width='100%' height='100%' fill='#fff'/>\n<text x='10' y='24' font-size='15'>The time of an attach</text>\n".to_owned();
    svg.extend(TICKS_MS.map(|ms| text(62.0, y(ms) + 4.0, "end", format!("{ms} ms"))));
    for (left, sizes, scope, title) in panels {
        let span = |size: usize| (size as f64 / sizes[0] as f64).ln();
        let x = |size: usize| left + PANEL * span(size) / span(sizes[sizes.len() - 1]);
        svg.extend(TICKS_MS.map(|ms| format!("<path d='M{left} {:.0}h{PANEL}' stroke='#d9dee6'/>\n", y(ms))));
        svg.extend(sizes.iter().map(|size| text(x(*size), 248.0, "middle", size)));
        svg += &text(left + PANEL / 2.0, 266.0, "middle", title);
        for (_, kind, results, style) in lines {
            let point = |size: &usize| {
                Some(format!(
                    "{:.0},{:.0} ",
                    x(*size),
                    y(*results.get(&format!("{kind}, {size} {scope}: attach"))?)
                ))
            };
            svg += &format!(
                "<polyline points='{}' fill='none' stroke-width='2' {style}/>\n",
                String::from_iter(sizes.iter().filter_map(point))
            );
        }
    }
    let mut left = 70.0;
    for (name, .., style) in lines.into_iter().filter(|(_, _, results, _)| !results.is_empty()) {
        svg += &format!(
            "<path d='M{left} 290h24' stroke-width='2' {style}/>\n{}",
            text(left + 29.0, 294.0, "start", name)
        );
        left += 50.0 + 6.5 * name.len() as f64;
    }
    svg + "</svg>\n"
}
