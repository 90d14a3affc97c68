"""The web page of ``lmres dashboard`` and ``lmres incidents --html``, and the export of recoveries as Chrome traces.

Both commands use the same page, which ``page.js`` renders from JSON data. A static report embeds the data in the HTML
file, whereas the live dashboard polls its server once per second.
"""
