//! The map as SVG: from left to right on wide screens, from top to bottom on narrow ones. Pure.

use node_features::traffic::{Edge, Workload};

use super::layout::{Slot, Spacing, arrange};
use super::markup::{Tone, escape};
use super::scene::{Scene, fault, is_idle, magnitude, volume};
use crate::client::http::segment;

/// The height of a node. All lengths in this file are in pixels.
const NODE_HEIGHT: f64 = 54.0;
const LABEL_HEIGHT: f64 = 22.0;
const ARROW_LENGTH: f64 = 9.0;

/// The dimensions of a drawing. The style sheet shows the drawing that fits the screen.
pub(super) struct Canvas {
    class: &'static str,
    is_vertical: bool,
    /// Maximum number of apps drawn, so that the map stays readable.
    apps_max: usize,
    node_width: f64,
    /// How many characters of a name fit in a node.
    name_max: usize,
    /// The distance between two layers.
    pitch: f64,
    spacing: Spacing,
}

pub(super) const WIDE: Canvas = Canvas {
    class: "wide",
    is_vertical: false,
    apps_max: 20,
    node_width: 150.0,
    name_max: 16,
    pitch: 172.0,
    spacing: Spacing { node: 84.0, side: 42.0, label: 32.0, line: 16.0, nodes_max: 12 },
};

pub(super) const NARROW: Canvas = Canvas {
    class: "narrow",
    is_vertical: true,
    apps_max: 10,
    node_width: 102.0,
    name_max: 11,
    pitch: 62.0,
    spacing: Spacing { node: 112.0, side: 80.0, label: 30.0, line: 12.0, nodes_max: 3 },
};

impl Canvas {
    pub(super) fn draw(&self, scene: &Scene) -> String {
        let (apps, edges) = scene.excerpt(self.apps_max);
        let index = |app| apps.partition_point(|other| *other < app);
        let pairs: Vec<_> = edges.iter().map(|edge| (index(&edge.from), index(&edge.to))).collect();
        let layout = arrange(apps.len(), &pairs, &self.spacing);
        // Emit the shapes in reading order, each app followed by its edges, so that keyboard focus and screen readers
        // follow the direction of traffic.
        let mut nodes: Vec<_> = apps.iter().zip(&layout.nodes).collect();
        nodes.sort_by_key(|(_, slot)| (slot.layer, slot.at as i64));
        let mut shapes = String::new();
        for (app, slot) in nodes {
            shapes += &self.node(scene, app, *slot);
            let own = edges.iter().zip(&layout.routes).filter(|(edge, _)| edge.from == **app);
            shapes.extend(own.map(|(edge, route)| self.edge(scene, edge, route)));
        }
        let length = self.along(layout.layers.saturating_sub(1)) + self.half_node();
        let (width, height) = self.turn(length, layout.breadth);
        let omitted = match scene.edges.len() {
            all if all > edges.len() => format!(
                "<p class=note>Showing {} of {all} edges: failing ones first, then the busiest, and none \
                 within an app. \
                 <a href=#apps>Select an app</a> to see its edges.</p>",
                edges.len()
            ),
            _ => String::new(),
        };
        format!(
            "<div class={}><div class=canvas><svg role=group aria-label=Map viewBox='0 0 {width:.0} {height:.0}' \
             style='min-width:{:.0}px;max-width:{:.0}px'>{shapes}</svg></div>{omitted}</div>",
            self.class,
            width * 0.78,
            width * 1.1,
        )
    }

    /// Converts coordinates along and across the direction of traffic into x and y.
    fn turn(&self, along: f64, across: f64) -> (f64, f64) {
        if self.is_vertical { (across, along) } else { (along, across) }
    }

    fn point(&self, along: f64, across: f64) -> String {
        let (x, y) = self.turn(along, across);
        format!("{x:.0},{y:.0} ")
    }

    fn half_node(&self) -> f64 {
        self.turn(self.node_width, NODE_HEIGHT).0 / 2.0
    }

    fn along(&self, layer: usize) -> f64 {
        self.half_node() + layer as f64 * self.pitch
    }

    fn node(&self, scene: &Scene, app: &Workload, slot: Slot) -> String {
        let (x, y) = self.turn(self.along(slot.layer), slot.at);
        let ((tone, health), hosts) = (scene.health(app), scene.hosts(app));
        let place = if scene.apps.contains_key(app) { format!(" on {hosts}") } else { String::new() };
        let title = escape(format_args!("{app}: {health}{place}"));
        let detail =
            if self.is_vertical || tone == Tone::Warn { health } else { format!("{health} · {hosts}") };
        // Scale a long name to the node's width: with a wide font, it would run over the edge.
        let fit = match app.to_string().chars().count() + 3 > self.name_max {
            true => format!(" textLength={} lengthAdjust=spacingAndGlyphs", self.node_width - 22.0),
            false => String::new(),
        };
        format!(
            "<a id='{}/{}' class='node {}' {} aria-current={} transform='translate({:.0} {:.0})'><title>{title}</title>\
             <g aria-hidden=true><rect width={} height={NODE_HEIGHT} rx=10 /><text class=name x=11 y=18{fit}>{}</text>\
             <text class=detail x=11 y=37><tspan class=mark>{}</tspan> {}</text></g></a>",
            self.class,
            segment(&app.to_string()),
            tone.class(),
            scene.link(app),
            scene.selected.as_ref() == Some(app),
            x - self.node_width / 2.0,
            y - NODE_HEIGHT / 2.0,
            self.node_width,
            escape(shorten(&app.to_string(), self.name_max)),
            tone.symbol(),
            escape(shorten(&detail, self.name_max + 4)),
        )
    }

    fn edge(&self, scene: &Scene, edge: &Edge, route: &[Slot]) -> String {
        let [first, .., label, last] = route else { return String::new() };
        let direction = if first.layer < last.layer { 1.0 } else { -1.0 };
        let reach = direction * self.half_node();
        let tip = self.along(last.layer) - reach;
        let base = tip - direction * ARROW_LENGTH;
        // The line is straight where it crosses a layer of nodes, and curves between two such layers.
        let mut path = format!("M{}", self.point(self.along(first.layer) + reach, first.at));
        for hop in route.windows(3).step_by(2) {
            let [from, via, to] = [hop[0], hop[1], hop[2]];
            let (start, middle) = (self.along(from.layer) + reach, self.along(via.layer));
            let end = self.along(to.layer) - reach - direction * ARROW_LENGTH;
            let (before, after) = (via.at - from.at, to.at - via.at);
            let lean = if before * after > 0.0 { before * after / (before + after) } else { 0.0 };
            let step = (middle - start) / 2.0;
            path += &format!("L{}C", self.point(start, from.at));
            let first_half =
                [(start + step, from.at), (middle - step / 2.0, via.at - lean), (middle, via.at)];
            let second_half = [(middle + step / 2.0, via.at + lean), (end - step, to.at), (end, to.at)];
            path.extend(first_half.into_iter().chain(second_half).map(|(along, at)| self.point(along, at)));
        }
        let arrow =
            [(tip, 0.0), (base, -5.0), (base, 5.0)].map(|(along, aside)| self.point(along, last.at + aside));
        let width = if edge.failing { 2.25 } else { 0.7 * f64::from(magnitude(edge).clamp(3, 8)) - 0.8 };
        format!(
            "<g class='edge{}' role=button tabindex=0 {}><path class=target d='{path}'/>\
             <path class=line stroke-width={width:.1} d='{path}'/><polygon points='{}'/>{}</g>",
            if edge.failing {
                " bad"
            } else if is_idle(edge) {
                " idle"
            } else {
                ""
            },
            scene.explains(edge, self.class),
            arrow.concat(),
            self.label(edge, *label),
        )
    }

    fn label(&self, edge: &Edge, slot: Slot) -> String {
        let text = match (fault(edge), self.is_vertical) {
            (Some((what, _)), false) => format!("{} {what}", Tone::Bad.symbol()),
            (Some(_), true) => Tone::Bad.symbol().to_string(),
            (None, false) => volume(edge),
            (None, true) => return String::new(),
        };
        let (x, y) = self.turn(self.along(slot.layer), slot.at);
        let width = 16.0 + 6.4 * text.chars().count() as f64;
        format!(
            "<rect x={:.0} y={:.0} width={width:.0} height={LABEL_HEIGHT} rx=11 />\
             <text aria-hidden=true x={x:.0} y={y:.0}>{}</text>",
            x - width / 2.0,
            y - LABEL_HEIGHT / 2.0,
            escape(text)
        )
    }
}

/// Omits the middle of a long name: similar names often differ only at the end.
fn shorten(text: &str, max: usize) -> String {
    let chars: Vec<char> = text.chars().collect();
    if chars.len() <= max {
        return text.to_owned();
    }
    chars[..max - 5].iter().chain(&['…']).chain(&chars[chars.len() - 4..]).collect()
}
