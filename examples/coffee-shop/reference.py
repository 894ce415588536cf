#!/usr/bin/env python3
"""Answers the five queries with DuckDB, from the CSV files in a directory. Writes DIR/q1.reference and so on.

usage: reference.py DIR
"""
import re
import sys
from pathlib import Path

import duckdb

HERE = Path(__file__).parent
DIR = Path(sys.argv[1])

for table, columns in re.findall(r"TABLE (\w+) \((.*?)\)\s+STORED", (HERE / "tables.sql").read_text(), re.DOTALL):
    duckdb.execute(f"CREATE TABLE {table} ({columns})")
    duckdb.execute(f"INSERT INTO {table} FROM read_csv(?, header = true, all_varchar = true)", [f"{DIR}/{table}.csv"])
for query in HERE.glob("q*.sql"):
    duckdb.sql(query.read_text()).write_csv(f"{DIR}/{query.stem}.reference", header=True)
