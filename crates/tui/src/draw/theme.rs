//! The colours of the screen, chosen from the standard palette of 256 terminal colours. Everything that
//! a colour shows is also shown by a word, a glyph or bold text, so that nothing is lost with
//! `NO_COLOR`.
//!
//! Only the selected line has a background colour, because the terminal may be light or dark.

use ratatui::style::{Color, Modifier, Style};

use crate::rows::StatusLevel;

const ACCENT: Color = Color::Indexed(75);
const OK_COLOUR: Color = Color::Indexed(114);
const WARN_COLOUR: Color = Color::Indexed(179);
const ERROR_COLOUR: Color = Color::Indexed(203);
const DIM_TEXT: Color = Color::Indexed(245);
const TRACK: Color = Color::Indexed(239);
const SECONDARY_LINE: Color = Color::Indexed(139);
const PRIMARY_LINE: Color = Color::Indexed(73);
const SPARKLINE: Color = Color::Indexed(67);
const SELECTED_TEXT: Color = Color::Indexed(255);
const SELECTED_BACKGROUND: Color = Color::Indexed(237);

/// The thresholds for the used fraction of a resource. From the first threshold on, the value is shown
/// in the warning colour. From the second on, it is shown in the problem colour.
const UTILIZATION_WARN: f64 = 0.7;
const UTILIZATION_CRITICAL: f64 = 0.9;

/// The styles of the screen.
#[derive(Debug, Clone, Copy)]
pub struct Theme {
    uses_colours: bool,
}

impl Theme {
    pub const COLOURED: Self = Self { uses_colours: true };
    pub const MONOCHROME: Self = Self {
        uses_colours: false,
    };

    fn fg(self, colour: Color) -> Style {
        if self.uses_colours {
            Style::new().fg(colour)
        } else {
            Style::new()
        }
    }

    /// Returns the style of names and titles.
    pub fn accent(self) -> Style {
        self.fg(ACCENT).add_modifier(Modifier::BOLD)
    }

    /// Returns the style of less important text.
    pub fn dim(self) -> Style {
        if self.uses_colours {
            self.fg(DIM_TEXT)
        } else {
            Style::new().add_modifier(Modifier::DIM)
        }
    }

    /// Returns the style of borders, separators and axes, and of the empty part of a bar.
    pub fn track(self) -> Style {
        if self.uses_colours {
            self.fg(TRACK)
        } else {
            Style::new().add_modifier(Modifier::DIM)
        }
    }

    /// Returns the style of lines for received or read data.
    pub fn primary_line(self) -> Style {
        self.fg(PRIMARY_LINE)
    }

    /// Returns the style of sparklines. They consist of filled blocks, so a bright colour would be too strong.
    pub fn sparkline(self) -> Style {
        self.fg(SPARKLINE)
    }

    /// Returns the style of lines for sent or written data.
    pub fn secondary_line(self) -> Style {
        self.fg(SECONDARY_LINE)
    }

    /// Returns the style of a status.
    pub fn level(self, level: StatusLevel) -> Style {
        match level {
            StatusLevel::Good => self.fg(OK_COLOUR),
            StatusLevel::Warn => self.fg(WARN_COLOUR),
            StatusLevel::Bad => self.fg(ERROR_COLOUR).add_modifier(Modifier::BOLD),
            StatusLevel::Neutral => self.dim(),
        }
    }

    /// Returns the style (good, warning or bad) that shows how much of a resource is in use.
    pub fn utilization(self, ratio: f64) -> Style {
        match ratio {
            ratio if ratio >= UTILIZATION_CRITICAL => self.fg(ERROR_COLOUR),
            ratio if ratio >= UTILIZATION_WARN => self.fg(WARN_COLOUR),
            _ => self.fg(OK_COLOUR),
        }
    }

    /// Returns the background of the selected line. The text on it keeps its colours.
    pub fn selected_background(self) -> Style {
        if self.uses_colours {
            Style::new().bg(SELECTED_BACKGROUND)
        } else {
            self.selected()
        }
    }

    /// Returns the style of selected text that has no colour of its own.
    pub fn selected(self) -> Style {
        if self.uses_colours {
            Style::new().fg(SELECTED_TEXT).bg(SELECTED_BACKGROUND)
        } else {
            Style::new().add_modifier(Modifier::REVERSED)
        }
    }
}
