#!/usr/bin/env python3
"""Writes each word of the input in lower case, a tab, and 1."""
import re
import sys

sys.stdin.reconfigure(encoding="utf-8")
sys.stdout.reconfigure(encoding="utf-8")
for line in sys.stdin:
    for word in re.findall(r"\w+", line.lower()):
        sys.stdout.write(f"{word}\t1\n")
