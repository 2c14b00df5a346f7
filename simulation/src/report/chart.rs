//! Line charts as SVG.

use std::fmt::Write as _;

use super::escape;

const WIDTH: f64 = 560.0;
const HEIGHT: f64 = 320.0;
const LEFT: f64 = 58.0;
const RIGHT: f64 = 24.0;
const TOP: f64 = 56.0;
const BOTTOM: f64 = 62.0;

/// An axis.
#[derive(Debug, Clone)]
pub struct Axis {
    /// Label with the unit.
    pub label: &'static str,
    /// Formats the numbers.
    pub number: fn(f64) -> String,
}

/// The colour of a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LineStyle {
    /// The main result.
    Main,
    /// The result without the feature under test.
    Baseline,
    /// The result of another product.
    Peer,
    /// Faults.
    Bad,
}

impl LineStyle {
    fn css(self) -> &'static str {
        match self {
            LineStyle::Main => "stroke: var(--ours)",
            LineStyle::Baseline => "stroke: var(--plain); stroke-dasharray: 5 3",
            LineStyle::Peer => "stroke: var(--peer)",
            LineStyle::Bad => "stroke: var(--bad)",
        }
    }
}

/// A line.
#[derive(Debug, Clone)]
pub struct Series {
    /// Name in the legend.
    pub name: String,
    /// Colour.
    pub style: LineStyle,
    /// Points, sorted by x.
    pub points: Vec<(f64, f64)>,
}

impl Series {
    /// A straight line from point to point.
    pub fn line(name: impl Into<String>, style: LineStyle, points: Vec<(f64, f64)>) -> Series {
        Series { name: name.into(), style, points }
    }
}

/// A chart.
#[derive(Debug, Clone)]
pub struct Chart {
    /// Title.
    pub title: String,
    /// Horizontal axis.
    pub x: Axis,
    /// Vertical axis.
    pub y: Axis,
    /// Lines.
    pub series: Vec<Series>,
}

impl Chart {
    /// Renders the chart.
    pub fn svg(&self) -> String {
        let top = |of: fn(&(f64, f64)) -> f64| {
            self.series.iter().flat_map(|series| &series.points).map(of).fold(0.0, f64::max)
        };
        let x = Ruler::new(top(|point| point.0), LEFT, WIDTH - RIGHT);
        let y = Ruler::new(top(|point| point.1), HEIGHT - BOTTOM, TOP);
        let mut svg = format!(
            "<svg viewBox=\"0 0 {WIDTH} {HEIGHT}\" xmlns=\"http://www.w3.org/2000/svg\" role=\"img\">\
             <text class=\"title\" x=\"{LEFT}\" y=\"20\">{}</text>",
            escape(&self.title)
        );
        self.grid(&mut svg, &x, &y);
        for series in &self.series {
            let _ = write!(
                svg,
                "<path class=\"series\" style=\"{}\" d=\"{}\"><title>{}</title></path>",
                series.style.css(),
                path(series, &x, &y),
                escape(&series.name)
            );
        }
        self.legend(&mut svg);
        svg.push_str("</svg>\n");
        svg
    }

    fn grid(&self, svg: &mut String, x: &Ruler, y: &Ruler) {
        let floor = HEIGHT - BOTTOM;
        for tick in y.ticks() {
            let (at, number) = (y.at(tick), (self.y.number)(tick));
            let _ = write!(
                svg,
                "<line class=\"grid\" x1=\"{LEFT}\" y1=\"{at:.1}\" x2=\"{}\" y2=\"{at:.1}\"/>\
                 <text x=\"{}\" y=\"{:.1}\" text-anchor=\"end\">{number}</text>",
                WIDTH - RIGHT,
                LEFT - 6.0,
                at + 4.0
            );
        }
        for tick in x.ticks() {
            let (at, number) = (x.at(tick), (self.x.number)(tick));
            let _ = write!(
                svg,
                "<line class=\"grid\" x1=\"{at:.1}\" y1=\"{TOP}\" x2=\"{at:.1}\" y2=\"{floor}\"/>\
                 <text x=\"{at:.1}\" y=\"{}\" text-anchor=\"middle\">{number}</text>",
                floor + 16.0
            );
        }
        let _ = write!(
            svg,
            "<text x=\"{}\" y=\"{}\" text-anchor=\"end\">{}</text><text x=\"16\" y=\"{}\">{}</text>",
            WIDTH - RIGHT,
            floor + 32.0,
            escape(self.x.label),
            TOP - 14.0,
            escape(self.y.label)
        );
    }

    fn legend(&self, svg: &mut String) {
        let (mut at, y) = (LEFT, HEIGHT - 12.0);
        for series in &self.series {
            let _ = write!(
                svg,
                "<line class=\"series\" style=\"{}\" x1=\"{at:.0}\" y1=\"{}\" x2=\"{:.0}\" y2=\"{}\"/>\
                 <text class=\"legend\" x=\"{:.0}\" y=\"{y}\">{}</text>",
                series.style.css(),
                y - 4.0,
                at + 18.0,
                y - 4.0,
                at + 23.0,
                escape(&series.name)
            );
            at += 23.0 + 7.0 * series.name.chars().count() as f64 + 14.0;
        }
    }
}

fn path(series: &Series, x: &Ruler, y: &Ruler) -> String {
    let mut path = String::new();
    for (number, &(to_x, to_y)) in series.points.iter().enumerate() {
        let (to_x, to_y) = (x.at(to_x), y.at(to_y));
        let command = if number == 0 { 'M' } else { 'L' };
        let _ = write!(path, "{command}{to_x:.1} {to_y:.1}");
    }
    path
}

/// Maps values to positions in the chart.
struct Ruler {
    top: f64,
    begin: f64,
    end: f64,
}

impl Ruler {
    /// Maps 0 to `begin` and a round value of at least `top` to `end`.
    fn new(top: f64, begin: f64, end: f64) -> Ruler {
        Ruler { top: round_up(top), begin, end }
    }

    fn at(&self, value: f64) -> f64 {
        self.begin + value / self.top * (self.end - self.begin)
    }

    fn ticks(&self) -> Vec<f64> {
        (0..=5).map(|fifth| self.top * f64::from(fifth) / 5.0).collect()
    }
}

/// Rounds up to 1, 2, 2.5 or 5 times a power of ten.
fn round_up(top: f64) -> f64 {
    let power = 10f64.powf(top.max(1e-9).log10().floor());
    [1.0, 2.0, 2.5, 5.0, 10.0]
        .map(|step| step * power)
        .into_iter()
        .find(|round| *round >= top * 0.999)
        .unwrap_or(top)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn axes_end_at_round_numbers() {
        assert_eq!([0.7, 100.0, 101.0, 23.0, 4100.0].map(round_up), [1.0, 100.0, 200.0, 25.0, 5000.0]);
    }

    #[test]
    fn positions_grow_with_values() {
        let ruler = Ruler::new(800.0, 0.0, 300.0);
        assert_eq!([0.0, 500.0].map(|value| ruler.at(value)), [0.0, 150.0]);
        assert_eq!(ruler.at(*ruler.ticks().last().unwrap()), 300.0);
    }
}
