"""Three clinics teach DistilBERT to send their made-up notes to the right department."""
