"""Three programs that run a model or call an LLM. The guide docs/writing-jobs/models.md explains them.

Install their libraries with `pip install -r examples/models/requirements.txt`, and start a cluster with `raftq up`.
The chat and the agent read OPENAI_API_KEY, and OPENAI_BASE_URL for another provider. Set MODEL to choose its model.
"""
