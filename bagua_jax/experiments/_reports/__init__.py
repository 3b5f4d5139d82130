"""What finished runs show: tables, figures and pages."""
