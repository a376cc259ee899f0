"""Shows the result of `scale`: `findings` turns it into sentences, tables and charts, `page` into one HTML file."""
