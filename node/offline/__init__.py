"""Operations on the data folders of stopped nodes: a restore, a forced recovery, and a backup."""
