"""What happens before and after any command."""
