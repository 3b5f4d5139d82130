"""The numbers of all reports: means, rankings, gains and effects."""
