"""External backing stores: Redis and HTTP origins."""
