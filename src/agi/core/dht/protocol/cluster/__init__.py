"""Agreement on the cluster's topology: the first epoch, and each later one."""
