"""The logs screen: `buffer` holds and filters lines, `view` draws them, and `sources` describes what to read."""
