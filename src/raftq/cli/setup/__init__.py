"""The `raftq setup` commands, which set up a cluster on several machines. Start with `commands.py`.

On the operator's computer, `cluster_folder.py` maintains the set-up folder, which has one `node_folder.py` for each
node, and `folder_sync.py` makes it follow the `live_cluster.py`. On a node, `installation.py` compares a copied node
folder with what is installed, and changes the `machine.py`. `deployment.py` connects the two: it sends each node folder
through `ssh.py` to the `agent.py` on the node's machine.
"""
