//! Generates the data of `examples/coffee-shop`: five CSV files. The same seed gives the same bytes.
#![expect(clippy::disallowed_methods, reason = "writes the files of an example")]

use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::Args;
use jiff::ToSpan;
use jiff::civil::{Date, date};

const STORES: [&str; 10] = [
    "Alor Setar",
    "Ipoh",
    "Johor Bahru",
    "Kota Bharu",
    "Kuala Lumpur",
    "Kuantan",
    "Kuching",
    "Melaka",
    "Penang",
    "Seremban",
];

/// The products, with their prices in cents.
const PRODUCTS: [(&str, u64); 8] = [
    ("Espresso", 600),
    ("Americano", 700),
    ("Latte", 800),
    ("Cappuccino", 800),
    ("Flat White", 900),
    ("Mocha", 950),
    ("Hot Chocolate", 900),
    ("Matcha Latte", 1000),
];

/// The first month of the data. The default three months then span two half-years, which matters because query 3 of the
/// example groups by half-year.
const FIRST_MONTH: Date = date(2024, 5, 1);

/// The arguments of `aklight-jobs shop-data`.
#[derive(Debug, Args)]
pub struct ExampleDataArgs {
    /// The directory for the files
    dir: PathBuf,
    /// How many months, from May 2024 on
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=120))]
    months: u8,
    /// How many transactions a month
    #[arg(long, default_value_t = 620_000, value_parser = clap::value_parser!(u64).range(100..=100_000_000))]
    transactions: u64,
    /// The seed of the random numbers
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

/// The random number generator `SplitMix64` (Steele, Lea and Flood, 2014). A library is not used, because a new release
/// of it might give other numbers for the same seed.
struct SplitMix64(u64);

impl SplitMix64 {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn below(&mut self, limit: u64) -> u64 {
        self.next() % limit
    }
}

fn format_cents(cents: u64) -> String {
    format!("{}.{:02}", cents / 100, cents % 100)
}

/// Writes the five CSV files of the coffee shop example into `args.dir`.
pub fn run(args: &ExampleDataArgs) -> Result<()> {
    write(args).with_context(|| format!("{} cannot be written", args.dir.display()))
}

fn write(args: &ExampleDataArgs) -> Result<()> {
    fs::create_dir_all(&args.dir)?;
    let mut rng = SplitMix64(args.seed);
    let users = args.transactions * 20 / 31;

    let mut file = args.create("stores", "store_id,store_name")?;
    for (id, name) in (1..).zip(STORES) {
        writeln!(file, "{id},{name}")?;
    }
    file.flush()?;

    let mut file = args.create("products", "product_id,product_name,price")?;
    for (id, (name, price)) in (1..).zip(PRODUCTS) {
        writeln!(file, "{id},{name},{}", format_cents(price))?;
    }
    file.flush()?;

    let mut file = args.create("users", "user_id,birthdate")?;
    for id in 1..=users {
        let birthdate = date(1960, 1, 1) + (rng.below(17_000) as i64).days();
        writeln!(file, "{id},{birthdate}")?;
    }
    file.flush()?;

    write_sales(args, &mut rng, users)
}

fn write_sales(args: &ExampleDataArgs, rng: &mut SplitMix64, users: u64) -> Result<()> {
    let mut sales = args.create(
        "transactions",
        "transaction_id,store_id,user_id,final_amount,created_at",
    )?;
    let mut items = args.create(
        "items",
        "transaction_id,product_id,quantity,subtotal,created_at",
    )?;

    for month in (0..i64::from(args.months)).map(|number| FIRST_MONTH + number.months()) {
        let seconds = month.days_in_month() as u64 * 86_400;
        for number in 0..args.transactions {
            let time =
                month.at(0, 0, 0, 0) + ((number * seconds / args.transactions) as i64).seconds();
            let id = format!("{:016x}", rng.next());
            let time = time.strftime("%F %T").to_string();
            let mut total = 0;
            for _ in 0..=rng.below(4) {
                let product = rng.below(8);
                let quantity = 1 + rng.below(3);
                let (_, price) = PRODUCTS[product as usize];
                let subtotal = quantity * price;
                total += subtotal;
                writeln!(
                    items,
                    "{id},{},{quantity},{},{time}",
                    product + 1,
                    format_cents(subtotal)
                )?;
            }

            // Half of the buyers have no account. Of the others, those with low numbers come more often.
            let user_range = 1 + rng.below(users);
            let user = if rng.below(2) == 0 {
                String::new()
            } else {
                (1 + rng.below(user_range)).to_string()
            };
            writeln!(
                sales,
                "{id},{},{user},{},{time}",
                1 + rng.below(10),
                format_cents(total)
            )?;
        }
    }
    sales.flush()?;
    Ok(items.flush()?)
}

impl ExampleDataArgs {
    fn create(&self, table: &str, header: &str) -> Result<BufWriter<File>> {
        let mut file = BufWriter::new(File::create(self.dir.join(format!("{table}.csv")))?);
        writeln!(file, "{header}")?;
        Ok(file)
    }
}
