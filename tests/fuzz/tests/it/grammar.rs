//! Turns a fuzzer's input into texts of a language. Random bytes are rarely valid, so they are also used as the choices
//! with which a valid text is built.

use aklight_common::budget::Budget;

use crate::limits::run_limited;

/// Each symbol with its productions, which semicolons separate. The first symbol is the whole text, and the first
/// production of each symbol ends the recursion.
type Grammar = [(char, &'static str)];

const DEPTH_MAX: u32 = 6;

fn expand(
    grammar: &Grammar,
    symbol: char,
    choices: &mut impl Iterator<Item = u8>,
    depth: u32,
) -> String {
    let Some((_, productions)) = grammar.iter().find(|(known, _)| *known == symbol) else {
        return symbol.to_string();
    };
    let choice = if depth < DEPTH_MAX {
        choices.next().unwrap_or(0)
    } else {
        0
    };
    let production = productions
        .split(';')
        .cycle()
        .nth(choice.into())
        .unwrap_or_default();
    production
        .chars()
        .map(|symbol| expand(grammar, symbol, choices, depth + 1))
        .collect()
}

/// Calls `target` within the limits for the input itself, a valid text, that text with one other character, and that
/// text with up to 8,192 copies of one piece, which make it deep or long.
pub fn check_texts(grammar: &Grammar, input: &[u8], target: impl Fn(&str, &Budget)) {
    let valid = expand(grammar, grammar[0].0, &mut input.iter().copied(), 0);
    let [high, low, replacement, length, copies] = input.last_chunk().copied().unwrap_or_default();

    let position = usize::from(u16::from_be_bytes([high, low])) % (valid.len() + 1);
    let (before, after) = valid.split_at(valid.floor_char_boundary(position));
    let changed = format!(
        "{before}{}{}",
        char::from(replacement),
        &after[after.ceil_char_boundary(1)..]
    );
    let piece = &after[..after.floor_char_boundary(usize::from(length % 16) + 1)];
    let repeated = format!("{before}{}{after}", piece.repeat(1 << (copies % 14)));

    for text in [
        &*String::from_utf8_lossy(input),
        &valid,
        &changed,
        &repeated,
    ] {
        run_limited(text, |budget| target(text, budget));
    }
}
