"""Administrative requests that operators send to individual nodes."""
