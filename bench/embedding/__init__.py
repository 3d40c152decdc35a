"""What an embedded node costs the web service that it runs in."""
