#!/usr/bin/awk -f
# Adds up the numbers of each word. The lines of a word follow each other. They are compared as text: 1 is not 01.
BEGIN { FS = OFS = "\t" }
NR > 1 && $1 "" != word { print word, sum; sum = 0 }
{ word = $1 ""; sum += $2 }
END { if (NR > 0) print word, sum }
