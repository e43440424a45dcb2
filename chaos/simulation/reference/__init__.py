"""Reference models and full-scan audits, with which tests and the simulator check the product. The product imports none
of them.

`queue_model` is a simple reimplementation of the state machine without tables, and `queue_state` has its data
structures. `table_audit` checks the invariants of the real state machine's tables, with the help of the other `*_audit`
modules. `data_folder_check` reads a whole data folder to find corruption.
"""
