"""Static files of the queue's dashboard. The files shared by all services are in nodekit."""
