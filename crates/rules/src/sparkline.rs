//! Draws a series of values as a line of text: `▁▂▃▅▇`.

/// The characters that represent values, from the lowest value to the highest.
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// The maximum number of characters in a sparkline. The line must fit next to a sentence on a phone's
/// screen.
const WIDTH_MAX: usize = 20;

/// Draws a series of values as a line of characters, with the newest value last. The scale goes from 0
/// to `scale_max`, unless the series has a higher value, which then becomes the top of the scale. In a long
/// series, each character shows the highest of several consecutive values.
pub fn sparkline(values: &[f64], scale_max: f64) -> String {
    let chunk = values.len().div_ceil(WIDTH_MAX).max(1);
    let highest = values.iter().copied().fold(scale_max, f64::max);
    // The values are grouped from the newest backwards, so that the last character stands for a complete group.
    let mut line: Vec<char> = values
        .rchunks(chunk)
        .map(|part| bar_for(part.iter().copied().fold(0.0, f64::max), highest))
        .collect();
    line.reverse();
    line.into_iter().collect()
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "between 0 and 7"
)]
fn bar_for(value: f64, highest: f64) -> char {
    let last = (BARS.len() - 1) as f64;
    let index = if highest > 0.0 {
        (value / highest * last).round().clamp(0.0, last)
    } else {
        0.0
    };
    BARS[index as usize]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_series_is_scaled_from_zero_to_the_maximum() {
        assert_eq!(sparkline(&[0.0, 50.0, 100.0], 100.0), "▁▅█");
        assert_eq!(
            sparkline(&[0.0, 100.0, 200.0], 100.0),
            "▁▅█",
            "scaled to the highest value"
        );
        assert_eq!(sparkline(&[], 100.0), "");
        assert_eq!(sparkline(&[0.0, f64::NAN], 0.0), "▁▁");
        let minute: Vec<f64> = (0..60).map(f64::from).collect();
        let line = sparkline(&minute, 59.0);
        assert_eq!((line.chars().count(), line.chars().last()), (20, Some('█')));
    }
}
