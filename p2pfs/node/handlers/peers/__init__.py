"""The verbs that members send to each other."""
