//! Writes a table of the instructions and allocations that a record costs.

use std::fmt::Write as _;

use super::number::format_number;
use crate::instruction_counts::{ALLOCATIONS_MAX, INSTRUCTIONS_MAX, ResourceCost, WorkloadCost};

/// Returns a table of the costs. The table also states the limits, which apply to the combined cost of the
/// broker and the client.
pub fn table(costs: &[WorkloadCost]) -> String {
    let mut out = format!(
        "| work | instructions per record, server + client | ≤ {} | allocations per record, server + client | ≤ {ALLOCATIONS_MAX} |\n|---|---|---|---|---|\n",
        format_number(INSTRUCTIONS_MAX)
    );
    for WorkloadCost {
        title,
        server,
        client,
    } in costs
    {
        let instructions =
            |cost: &ResourceCost| (cost.instructions, format_number(cost.instructions));
        let allocations =
            |cost: &ResourceCost| (cost.allocations, format!("{:.4}", cost.allocations));
        let _ = write!(out, "| {title} |");
        for (server, client, limit) in [
            (instructions(server), instructions(client), INSTRUCTIONS_MAX),
            (allocations(server), allocations(client), ALLOCATIONS_MAX),
        ] {
            let mark = if server.0 + client.0 <= limit {
                "met"
            } else {
                "**missed**"
            };
            let _ = write!(out, " {} + {} | {mark} |", server.1, client.1);
        }
        out.push('\n');
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_applies_to_the_sum_of_both_sides() {
        let cost = |instructions, allocations| ResourceCost {
            instructions,
            allocations,
        };
        let met = WorkloadCost {
            title: "a",
            server: cost(1_400.0, 0.009),
            client: cost(99.0, 0.0),
        };
        let missed = WorkloadCost {
            title: "b",
            server: cost(1_400.0, 0.009),
            client: cost(101.0, 0.002),
        };
        let text = table(&[met, missed]);
        let rows: Vec<_> = text.lines().skip(2).collect();
        assert_eq!(
            rows[0],
            "| a | 1,400 + 99.0 | met | 0.0090 + 0.0000 | met |"
        );
        assert_eq!(
            rows[1],
            "| b | 1,400 + 101 | **missed** | 0.0090 + 0.0020 | **missed** |"
        );
    }
}
