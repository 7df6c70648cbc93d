"""Integrations for agent and HPC frameworks (docs/integrations.md).

Each module requires the extra of the same name, such as `agi-hpc[langgraph]`. A framework is imported only when its
integration module is.
"""
