"""Reports about runs, and the web components that show them (pages/)."""
