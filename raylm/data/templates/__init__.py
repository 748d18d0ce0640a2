"""Chat templates, which turn conversations into training sequences."""
