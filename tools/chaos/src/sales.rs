//! The data and the queries of `aklight-chaos --jobs`.
//!
//! The expected results are computed here, without the SQL engine. Each query reads its own range of sales, and puts a
//! unique tag into each result row. The test therefore notices a result that was meant for another query.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use rand::RngExt;

/// The number of sales. A query over this many takes a few tenths of a second, so most kills interrupt a query.
const SALES: usize = 400_000;
const STORES: u32 = 10;
const USERS: u32 = 5_000;
const CENTS_MAX: u32 = 10_000;

/// The filter query selects the sales of at least this amount, which are about one in 200.
const CENTS_LARGE: u32 = 9_950;

/// The topic of the sales.
pub const TOPIC: &str = "chaos/sales";

struct Sale {
    store: u32,
    user: u32,
    cents: u32,
}

/// The generated test data. The id of a sale is its index in the list.
pub struct Sales(Vec<Sale>);

/// A query, and the lines of its result as CSV, sorted.
pub struct TestQuery {
    pub sql: String,
    pub expected: Vec<String>,
}

impl Sales {
    pub fn new(rng: &mut impl RngExt) -> Self {
        let mut random_below = |end| rng.random_range(0..end);
        let sale = |_| Sale {
            store: random_below(STORES),
            user: random_below(USERS),
            cents: random_below(CENTS_MAX),
        };
        Self((0..SALES).map(sale).collect())
    }

    /// Returns the SQL statement that defines the table of sales.
    pub fn definition() -> String {
        format!(
            "CREATE EXTERNAL TABLE sales (id INT, store INT, buyer INT, cents BIGINT) \
             STORED AS CSV LOCATION 'aklight:///{TOPIC}'"
        )
    }

    /// Returns the payload of each sale's record.
    pub fn payloads(&self) -> Vec<String> {
        let line =
            |(id, sale): (_, &Sale)| format!("{id},{},{},{}", sale.store, sale.user, sale.cents);
        self.0.iter().enumerate().map(line).collect()
    }

    /// Generates a random query with its result: a filter, sums, or a ranking.
    pub fn random_query(&self, tag: &str, rng: &mut impl RngExt) -> TestQuery {
        let first = rng.random_range(0..SALES / 2);
        let sales = format!("sales WHERE id >= {first}");
        let selected = &self.0[first..];
        let (sql, rows) = match rng.random_range(0..3) {
            0 => (
                format!("SELECT id, cents FROM {sales} AND cents >= {CENTS_LARGE}"),
                large_sales(first, selected),
            ),
            1 => (
                format!("SELECT store, count(*), sum(cents) FROM {sales} GROUP BY 1"),
                sums_by_store(selected),
            ),
            _ => {
                let counts =
                    format!("SELECT store, buyer, count(*) AS n FROM {sales} GROUP BY 1, 2");
                let rank = "row_number() OVER (PARTITION BY store ORDER BY n DESC, buyer) AS place";
                (
                    format!("SELECT * FROM (SELECT *, {rank} FROM ({counts})) WHERE place <= 3"),
                    top_buyers(selected),
                )
            }
        };

        let mut expected: Vec<_> = rows.iter().map(|row| format!("{tag},{row}")).collect();
        expected.sort();
        TestQuery {
            sql: format!("SELECT '{tag}' AS mark, * FROM ({sql})"),
            expected,
        }
    }
}

fn large_sales(first: usize, sales: &[Sale]) -> Vec<String> {
    let large = (first..)
        .zip(sales)
        .filter(|(_, sale)| sale.cents >= CENTS_LARGE);
    large
        .map(|(id, sale)| format!("{id},{}", sale.cents))
        .collect()
}

fn sums_by_store(sales: &[Sale]) -> Vec<String> {
    let mut sums = BTreeMap::<_, (u64, u64)>::new();
    for sale in sales {
        let (count, cents) = sums.entry(sale.store).or_default();
        *count += 1;
        *cents += u64::from(sale.cents);
    }
    sums.iter()
        .map(|(store, (count, cents))| format!("{store},{count},{cents}"))
        .collect()
}

fn top_buyers(sales: &[Sale]) -> Vec<String> {
    let mut counts = vec![vec![0_u32; USERS as usize]; STORES as usize];
    for sale in sales {
        counts[sale.store as usize][sale.user as usize] += 1;
    }

    let mut rows = Vec::new();
    for (store, counts) in counts.iter().enumerate() {
        let mut users: Vec<_> = counts.iter().enumerate().collect();
        users.sort_by_key(|&(user, count)| (Reverse(count), user));
        let row = |(rank, (user, count))| format!("{store},{user},{count},{rank}");
        rows.extend((1..=3).zip(users).map(row));
    }
    rows
}
