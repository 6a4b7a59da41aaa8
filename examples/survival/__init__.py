"""Three hospitals ask whether a treatment helps: Kaplan-Meier curves and Cox models."""
