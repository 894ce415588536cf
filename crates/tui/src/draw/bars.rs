//! Bars, sparklines and shortened texts, as spans for the cells of a table. Does no I/O.
//!
//! A sentence that is too long loses its end ([`fit`]). A name that is too long loses its middle
//! ([`fit_name`]). If different names in a list would then look the same, their common prefix is removed
//! instead ([`fit_names`]).

use std::collections::BTreeMap;

use aklight_common::text::shorten;
use ratatui::style::Style;
use ratatui::text::Span;

use super::theme::Theme;

/// The glyphs of a sparkline, from the lowest to the highest value.
const SPARKLINE_GLYPHS: [char; 7] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇'];

/// Returns a horizontal bar of `width` characters. Its thick part shows `ratio`, the used fraction of a resource.
pub fn bar(theme: Theme, ratio: f64, width: u16) -> Vec<Span<'static>> {
    let width = usize::from(width);
    let ratio = if ratio.is_finite() {
        ratio.clamp(0.0, 1.0)
    } else {
        0.0
    };

    // Any use above 0 is drawn as at least half a character, so that it is visible.
    let halves = (ratio * width as f64 * 2.0)
        .round()
        .max(f64::from(u8::from(ratio > 0.0)));
    let halves = halves as usize;
    let full = halves / 2;
    let half = halves % 2;
    let used = "━".repeat(full) + if half == 1 { "╸" } else { "" };
    let free = "─".repeat(width - full - half);
    vec![
        Span::styled(used, theme.utilization(ratio)),
        Span::styled(free, theme.track()),
    ]
}

/// Returns a sparkline. The tallest glyph stands for the highest value, or for
/// `min_top` if all values are lower. The tallest glyph fills seven eighths of the line, so that sparklines in adjacent
/// lines do not touch.
pub fn sparkline(peaks: &[Option<f64>], min_top: f64, style: Style) -> Span<'static> {
    let top = peaks.iter().flatten().copied().fold(min_top, f64::max);
    let glyphs: String = peaks
        .iter()
        .map(|peak| peak.map_or(' ', |value| sparkline_glyph(value / top)))
        .collect();
    Span::styled(glyphs, style)
}

fn sparkline_glyph(fraction_of_top: f64) -> char {
    let steps = SPARKLINE_GLYPHS.len();
    let step = (fraction_of_top * steps as f64).ceil().max(1.0) as usize - 1;
    SPARKLINE_GLYPHS[step.min(steps - 1)]
}

/// Returns as much of a text as fits, with an ellipsis if something is missing.
pub fn fit(text: &str, width: usize) -> String {
    let span = Span::raw(text);
    if span.width() <= width {
        return text.to_owned();
    }

    let mut fitting = String::new();
    let mut used = 0;
    for grapheme in span.styled_graphemes(Style::default()) {
        used += Span::raw(grapheme.symbol).width();
        if used >= width {
            break;
        }
        fitting.push_str(grapheme.symbol);
    }

    if width > 0 {
        fitting.push('…');
    }
    fitting
}

/// Returns a name, or its beginning and its end if it is too long.
pub fn fit_name(name: &str, width: usize) -> String {
    // The name is measured as a whole, not character by character, because several characters may be drawn
    // as one narrower glyph.
    if Span::raw(name).width() <= width {
        return name.to_owned();
    }
    shorten(name, width, |c| {
        Span::raw(&*c.encode_utf8(&mut [0; 4])).width()
    })
    .into_owned()
}

/// Below this width, a shortened name has no space for its beginning and its end.
const NAME_WIDTH_MIN: usize = 4;

/// Shortens names to `width`, but keeps different names distinguishable. If different names would look the same after
/// shortening, their common prefix is left out.
pub fn fit_names(names: &[&str], width: usize) -> Vec<String> {
    let mut fitting: Vec<String> = names.iter().map(|name| fit_name(name, width)).collect();
    if width <= NAME_WIDTH_MIN {
        return fitting;
    }

    let mut groups: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    for (index, text) in fitting.iter().enumerate() {
        groups.entry(text).or_default().push(index);
    }

    let collisions: Vec<Vec<usize>> = groups
        .into_values()
        .filter(|indexes| {
            indexes
                .iter()
                .any(|index| names[*index] != names[indexes[0]])
        })
        .collect();
    for indexes in collisions {
        let common = indexes
            .iter()
            .map(|index| common_prefix_len(names[indexes[0]], names[*index]))
            .min();
        let suffixes: Vec<&str> = indexes
            .iter()
            .map(|index| &names[*index][common.unwrap_or(0)..])
            .collect();
        for (index, rest) in indexes.into_iter().zip(fit_names(&suffixes, width - 1)) {
            fitting[index] = format!("…{}", rest.trim_start_matches('…'));
        }
    }
    fitting
}

fn common_prefix_len(first: &str, second: &str) -> usize {
    let same = first
        .chars()
        .zip(second.chars())
        .take_while(|(a, b)| a == b);
    same.map(|(c, _)| c.len_utf8()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(spans: &[Span<'_>]) -> String {
        spans.iter().map(|span| span.content.as_ref()).collect()
    }

    #[test]
    fn a_bar_has_the_given_width_and_shows_small_values() {
        let render = |ratio| text(&bar(Theme::MONOCHROME, ratio, 4));
        let ratios = [0.0, 0.01, 0.5, 0.6, 1.0, 7.0, f64::NAN];
        let bars = ratios.map(render);
        assert_eq!(
            bars,
            ["────", "╸───", "━━──", "━━╸─", "━━━━", "━━━━", "────"]
        );
    }

    #[test]
    fn a_sparkline_has_gaps_without_samples() {
        let line = sparkline(
            &[None, Some(0.0), Some(50.0), Some(100.0)],
            1.0,
            Style::new(),
        );
        assert_eq!(line.content, " ▁▄▇");
        let idle = sparkline(&[Some(0.1), Some(0.2)], 5.0, Style::new());
        assert_eq!(idle.content, "▁▁");
    }

    #[test]
    fn shortened_names_stay_distinct() {
        let long = "a-very-long-name-of-a-service-in-a-project-of-somebody";
        let names = [
            format!("{long}-1"),
            format!("{long}-2"),
            format!("1-{long}"),
            format!("2-{long}"),
            format!("{long}-1-{long}"),
            format!("{long}-2-{long}"),
            format!("{long}-2-{long}-{long}"),
            "short".to_owned(),
        ];
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        for width in 8..70 {
            let fitting = fit_names(&names, width);
            assert!(
                fitting.iter().all(|name| Span::raw(name).width() <= width),
                "{fitting:?}"
            );
            let distinct: std::collections::BTreeSet<_> = fitting.iter().collect();
            assert_eq!(distinct.len(), names.len(), "{width}: {fitting:#?}");
        }

        assert_eq!(
            fit_names(&["web-frontend-1", "web-frontend-1"], 8),
            ["web…nd-1", "web…nd-1"]
        );
    }

    #[test]
    fn truncation_adds_an_ellipsis_and_handles_wide_characters() {
        assert_eq!(fit("nginx", 5), "nginx");
        assert_eq!(fit("nginx-proxy", 5), "ngin…");
        assert_eq!(fit("数据库", 6), "数据库");
        assert_eq!(fit("数据库", 5), "数据…");
        assert_eq!(fit("数据库", 4), "数…");
        assert_eq!(fit("ab", 0), "");
    }
}
