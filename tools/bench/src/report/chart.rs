//! What all charts share: their colours and fonts, and an SVG image with panels one below the other.
//!
//! The background is transparent. The colours are readable on white and on black, because a repository's page may have
//! either background.

use std::ops::Range;

use anyhow::Result;
use plotters::coord::Shift;
use plotters::prelude::*;

use crate::workloads::to_f64;

/// The colour of text and axes. Its contrast is 4.5 to 1 on white, and about the same on a dark page.
pub const TEXT_COLOUR: RGBColor = RGBColor(0x76, 0x7d, 0x86);
pub const GRID_COLOUR: RGBAColor = RGBAColor(0x76, 0x7d, 0x86, 0.25);
pub const AKLIGHT_COLOUR: RGBColor = RGBColor(0x2f, 0x7f, 0xd8);
/// The colour of AKLight's variants, such as `aklight cumulative`, and of AKLight's second line in a chart.
pub const AKLIGHT_PALE_COLOUR: RGBColor = RGBColor(0x7f, 0xb2, 0xea);
/// The colour of the systems that AKLight is compared with.
pub const COMPETITOR_COLOUR: RGBColor = RGBColor(0x9a, 0xa1, 0xaa);

const WIDTH: u32 = 760;

/// The part of an image that holds one chart.
pub type Panel<'a> = DrawingArea<SVGBackend<'a>, Shift>;

/// Returns an SVG image with a panel for each of the `heights`, which are in pixels. `draw` fills the panels.
pub fn render(heights: &[u32], draw: impl FnOnce(&[Panel<'_>]) -> Result<()>) -> Result<String> {
    let mut svg = String::new();
    {
        let size = (WIDTH, heights.iter().sum());
        let image = SVGBackend::with_string(&mut svg, size).into_drawing_area();
        let mut panels = Vec::new();
        let mut top = 0;
        for &height in heights {
            panels.push(image.clone().shrink((0, top), (WIDTH, height)));
            top += height;
        }

        draw(&panels)?;
        image.present()?;
    }
    Ok(svg)
}

pub fn title_style() -> TextStyle<'static> {
    ("sans-serif", 17).into_font().color(&TEXT_COLOUR)
}

pub fn label_style() -> TextStyle<'static> {
    ("sans-serif", 16).into_font().color(&TEXT_COLOUR)
}

/// An axis of names, such as those of the systems. The names are at the positions 0, 1, 2 and so on.
pub struct CategoryAxis<'a> {
    pub names: Vec<&'a str>,
}

impl CategoryAxis<'_> {
    pub fn position(index: usize) -> f64 {
        to_f64(index as u64)
    }

    /// Returns the range of the axis, which extends half a step beyond the first and the last name.
    pub fn range(&self) -> Range<f64> {
        -0.5..Self::position(self.names.len()) - 0.5
    }

    /// Returns the name at a position, or an empty text between two names.
    pub fn label(&self, position: f64) -> String {
        for (index, name) in self.names.iter().enumerate() {
            if (Self::position(index) - position).abs() < 0.01 {
                return (*name).to_owned();
            }
        }
        String::new()
    }
}

/// Returns an axis from zero to `headroom` times the largest value. It is not empty even if all values are zero.
pub fn value_range(values: impl Iterator<Item = f64>, headroom: f64) -> Range<f64> {
    let max = values.fold(0.0, f64::max);
    if max > 0.0 {
        0.0..max * headroom
    } else {
        0.0..1.0
    }
}
