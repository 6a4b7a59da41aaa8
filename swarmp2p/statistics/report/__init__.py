"""The publishable output of the built-in analyses (see docs/guides/results/statistics-report.md).

`publication.prepare_publication` redacts and rounds counts. The text, the report and the exports use only its result.
"""
