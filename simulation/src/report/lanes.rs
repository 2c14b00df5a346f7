//! Rows of bars above one time axis.

use std::fmt::Write as _;
use std::ops::Range;
use std::time::Duration;

use super::escape;

/// The distances between the marks of the axis, in seconds, and the most marks.
const STEPS_S: [u64; 10] = [1, 2, 5, 10, 15, 30, 60, 120, 300, 900];
const MARKS_MAX: u64 = 10;

/// A timeline.
pub struct Lanes {
    length: Duration,
    rows: String,
}

/// A bar in a row.
pub struct Bar {
    /// When it begins and ends.
    pub period: Range<Duration>,
    /// Its share of the row's height.
    pub height: f64,
    /// The name of a colour in the style sheet.
    pub colour: &'static str,
    /// What the pointer shows.
    pub tooltip: String,
}

impl Lanes {
    /// An empty timeline from 0 to `length`.
    pub fn new(length: Duration) -> Lanes {
        Lanes { length, rows: String::new() }
    }

    /// Starts a group of rows.
    pub fn heading(&mut self, text: &str) {
        let _ = writeln!(self.rows, "<h3>{}</h3>", escape(text));
    }

    /// Adds a row, which is taller if the heights of its bars matter. Later bars cover earlier ones.
    pub fn row(&mut self, label: &str, is_tall: bool, bars: impl IntoIterator<Item = Bar>) {
        let class = if is_tall { "lane tall" } else { "lane" };
        let _ = write!(self.rows, "<span>{}</span><div class=\"{class}\">", escape(label));
        for Bar { period, height, colour, tooltip } in bars {
            let left = self.percent(period.start);
            let width = self.percent(period.end) - left;
            let _ = write!(
                self.rows,
                "<i style=\"left:{left:.3}%;width:{width:.3}%;height:{:.0}%;background:var(--{colour})\" title=\"{}\"></i>",
                100.0 * height,
                escape(&tooltip)
            );
        }
        self.rows.push_str("</div>\n");
    }

    pub(super) fn html(&self) -> String {
        let length_s = self.length.as_secs();
        let step_s = STEPS_S.into_iter().find(|step| length_s <= step * MARKS_MAX).unwrap_or(length_s);

        let mut axis = String::new();
        for at in (0..=length_s).step_by(step_s as usize) {
            let left = self.percent(Duration::from_secs(at));
            let _ = write!(axis, "<time style=\"left:{left:.3}%\">{}:{:02}</time>", at / 60, at % 60);
        }
        let step = self.percent(Duration::from_secs(step_s));
        format!(
            "<div class=\"lanes\" style=\"--step:{step:.3}%\">{}<div class=\"axis\">{axis}</div></div>\n",
            self.rows
        )
    }

    fn percent(&self, at: Duration) -> f64 {
        100.0 * at.min(self.length).div_duration_f64(self.length)
    }
}
