//! Writes SVG images of text, boxes and lines on a transparent background.
//!
//! The colours are readable on white and on black, because a repository's page may have either background.

use std::fmt::Write as _;

/// The colour of text and axes. Its contrast is 4.5 to 1 on white, and about the same on a dark page.
pub const TEXT_COLOUR: &str = "#767d86";
pub const AKLIGHT_COLOUR: &str = "#2f7fd8";
/// The colour of AKLight's variants, such as `aklight cumulative`. It is also used for AKLight's second
/// line in a chart.
pub const AKLIGHT_PALE_COLOUR: &str = "#7fb2ea";
/// The colour of the systems that AKLight is compared with.
pub const COMPETITOR_COLOUR: &str = "#9aa1aa";

/// An SVG image to which shapes are added.
pub struct SvgCanvas {
    width: f64,
    height: f64,
    body: String,
}

/// The alignment of a text relative to the point at which it is drawn.
#[derive(Clone, Copy)]
pub enum TextAnchor {
    Start,
    Middle,
    End,
}

impl SvgCanvas {
    pub fn new(width: f64, height: f64) -> Self {
        Self {
            width,
            height,
            body: String::new(),
        }
    }

    /// Draws a text of `size` pixels.
    pub fn text(&mut self, x: f64, y: f64, size: f64, anchor: TextAnchor, text: &str) {
        let anchor = match anchor {
            TextAnchor::Start => "start",
            TextAnchor::Middle => "middle",
            TextAnchor::End => "end",
        };
        let text = text.replace('&', "&amp;").replace('<', "&lt;");

        // Writing to a String cannot fail, here and below.
        let _ = writeln!(
            self.body,
            "<text x=\"{x:.1}\" y=\"{y:.1}\" font-size=\"{size}\" text-anchor=\"{anchor}\" \
             fill=\"{TEXT_COLOUR}\">{text}</text>"
        );
    }

    /// Draws a filled box.
    pub fn bar(&mut self, x: f64, y: f64, width: f64, height: f64, colour: &str) {
        let _ = writeln!(
            self.body,
            "<rect x=\"{x:.1}\" y=\"{y:.1}\" width=\"{:.1}\" height=\"{height:.1}\" rx=\"2\" \
             fill=\"{colour}\"/>",
            width.max(1.0)
        );
    }

    pub fn line(&mut self, points: &[(f64, f64)], width: f64, colour: &str) {
        let points: Vec<_> = points
            .iter()
            .map(|(x, y)| format!("{x:.1},{y:.1}"))
            .collect();
        let _ = writeln!(
            self.body,
            "<polyline points=\"{}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"{width}\"/>",
            points.join(" ")
        );
    }

    /// Draws a filled circle.
    pub fn dot(&mut self, x: f64, y: f64, colour: &str) {
        let _ = writeln!(
            self.body,
            "<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"3.5\" fill=\"{colour}\"/>"
        );
    }

    /// Returns the SVG file.
    pub fn finish(self) -> String {
        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {w} {h}\" width=\"{w}\" \
             height=\"{h}\" font-family=\"system-ui, sans-serif\">\n{}</svg>\n",
            self.body,
            w = self.width,
            h = self.height
        )
    }
}
