//! A QR code for a terminal. Pure.

use qrcodegen::{QrCode, QrCodeEcc};

/// The light border that scanners need, in modules.
const QUIET_ZONE: i32 = 4;

/// Black on white. Not all scanners read an inverted code, and themes change only the first 16 colours.
const COLOURS: &str = "\x1b[38;5;16;48;5;231m";
const RESET: &str = "\x1b[0m";

pub struct QrPicture {
    pub text: String,
    pub columns: usize,
    pub rows: usize,
}

/// Draws two modules in each character. None if the text is too long.
pub fn draw(content: &str) -> Option<QrPicture> {
    let code = QrCode::encode_text(content, QrCodeEcc::Low).ok()?;
    let span = -QUIET_ZONE..code.size() + QUIET_ZONE;

    let mut text = String::new();
    for y in span.clone().step_by(2) {
        text.push_str(COLOURS);
        for x in span.clone() {
            text.push(match [code.get_module(x, y), code.get_module(x, y + 1)] {
                [true, true] => '█',
                [true, false] => '▀',
                [false, true] => '▄',
                [false, false] => ' ',
            });
        }
        text.push_str(RESET);
        text.push('\n');
    }
    Some(QrPicture { text, columns: span.len(), rows: span.len().div_ceil(2) })
}
