"""What runs inside each Python process of a tested command. A sandbox has a copy of these modules."""
