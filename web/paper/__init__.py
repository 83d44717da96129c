"""Results of studies as tables, figures and a report."""
