"""Keep the code that a resume runs again from writing, printing or sending anything twice."""
